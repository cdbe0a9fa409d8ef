/*
 * Cuts tensors into items, and shares the copying of them out to threads. See fill.h.
 */
#include "client/push/fill.h"

#include <errno.h>
#include <sched.h>
#include <stdlib.h>
#include <string.h>

enum {
	ITEM_BYTES = 64 * 1024,             /* so small that no thread waits long for another one's last item */
	LINE_BYTES = 64,
	SHARED_BYTES_MIN = 2 * 1024 * 1024, /* less is copied before a helper is awake */
	CACHED_BYTES_MAX = 8 * 1024 * 1024, /* that much is still in the cache when the daemon reads it */
};

static uint64_t bytes_to_copy(const struct fill *fill, uint32_t piece)
{
	return fill->is_left_out[piece] ? 0 : fill->places[piece].bytes;
}

/* Cuts the pieces into items, or only counts these, if items is NULL. */
static uint32_t items_cut(const struct fill *fill, struct fill_item *items)
{
	uint32_t count = 0, first = 0;
	uint64_t gathered = 0;

	for (uint32_t i = 0; i < fill->place_count; i++) {
		uint64_t bytes = bytes_to_copy(fill, i);

		if (i > first && gathered + bytes > ITEM_BYTES) {
			if (items)
				items[count] = (struct fill_item){.first = first, .end = i};
			count++;
			first = i;
			gathered = 0;
		}
		gathered += bytes;
		for (uint64_t at = 0, length; bytes > ITEM_BYTES && at < bytes; at += length, count++) {
			length = ITEM_BYTES - (fill->places[i].offset + at) % LINE_BYTES; /* the next item begins a cache line */
			if (length > bytes - at)
				length = bytes - at;
			if (items)
				items[count] = (struct fill_item){i, i + 1, at, length};
			first = i + 1;
			gathered = 0;
		}
	}
	if (first < fill->place_count) {
		if (items)
			items[count] = (struct fill_item){.first = first, .end = fill->place_count};
		count++;
	}
	return count;
}

int fill_init(struct fill *fill, const struct manifest *manifest)
{
	memset(fill, 0, sizeof(*fill));
	fill->copy_kind = copy_kind_best();
	fill->stage_bytes = manifest->stage_bytes;
	fill->places = calloc(manifest->piece_count + 1u, sizeof(fill->places[0]));
	fill->is_left_out = calloc(manifest->piece_count + 1u, sizeof(fill->is_left_out[0]));
	if (!fill->places || !fill->is_left_out)
		return -ENOMEM;
	fill->place_count = manifest->piece_count;
	for (uint32_t i = 0; i < manifest->piece_count; i++) {
		const struct piece *piece = &manifest->pieces[i];
		uint64_t bytes = piece->element_count * dtype_bytes(manifest->tensors[piece->tensor].dtype);

		fill->places[i] = (struct fill_place){piece->stage_offset, bytes};
	}
	/* Leaving pieces out never makes more items. */
	fill->items = calloc((size_t)items_cut(fill, NULL) + 1, sizeof(fill->items[0]));
	return fill->items ? 0 : -ENOMEM;
}

void fill_leave_out(struct fill *fill, uint32_t piece, bool is_left_out)
{
	fill->is_cut = fill->is_cut && fill->is_left_out[piece] == is_left_out;
	fill->is_left_out[piece] = is_left_out;
}

void fill_finish(struct fill *fill)
{
	copy_threads_destroy(fill->threads);
	free(fill->items);
	free(fill->places);
	free(fill->is_left_out);
	memset(fill, 0, sizeof(*fill));
}

static void item_copy(const struct fill *fill, const struct fill_item *item)
{
	for (uint32_t i = item->first; i < item->end; i++) {
		uint64_t bytes = item->bytes ? item->bytes : bytes_to_copy(fill, i);
		uint8_t *place = fill->stage + fill->places[i].offset;

		if (bytes > 0)
			copy_bytes(fill->kind, place + item->offset, (const uint8_t *)fill->data[i] + item->offset, bytes);
	}
}

/* Each thread runs this: it copies items until none is left. */
static void items_copy(void *context)
{
	struct fill *fill = context;
	uint32_t index;

	while (portions_take(&fill->portions, sched_getcpu(), &index))
		item_copy(fill, &fill->items[index]);
	copy_fence();
}

static bool threads_ready(struct fill *fill)
{
	if (fill->threads || fill->is_alone)
		return fill->threads != NULL;
	/* Without helpers a push takes longer, and that is all. */
	fill->is_alone = copy_threads_helper_count() == 0 || copy_threads_create(copy_threads_helper_count(), &fill->threads) != 0;
	return !fill->is_alone;
}

void fill_run(struct fill *fill, void (*work)(void *context), void *context, uint64_t shared_bytes)
{
	if (shared_bytes >= SHARED_BYTES_MIN && threads_ready(fill))
		copy_threads_run(fill->threads, work, context);
	else
		work(context);
}

void fill_stage(struct fill *fill, const void *const *data, uint8_t *stage, bool shared_out)
{
	if (!fill->is_cut) {
		fill->item_count = items_cut(fill, fill->items);
		fill->copied_bytes = 0;
		for (uint32_t i = 0; i < fill->place_count; i++)
			fill->copied_bytes += bytes_to_copy(fill, i);
		fill->is_cut = true;
	}
	fill->data = data;
	fill->stage = stage;
	fill->kind = fill->copied_bytes <= CACHED_BYTES_MAX ? COPY_CACHED : fill->copy_kind;
	portions_begin(&fill->portions, fill->item_count);
	fill_run(fill, items_copy, fill, shared_out ? fill->copied_bytes : 0);
}
