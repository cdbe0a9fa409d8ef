/*
 * Compares frozen weights with their copies in a stage. See frozen.h.
 */
#include "client/push/frozen.h"

#include "client/memory/page_watch.h"
#include "proto/schedule/profile.h"
#include "proto/tensor/weights_sum.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
	WINDOW_COUNT = 8, /* in each piece */
	WINDOW_BYTES_MIN = 64,
	COMPARED_BYTES = 512 * 1024, /* in one push, in all windows together */
};

static bool pieces_make(struct frozen *frozen, const struct fill *fill)
{
	const uint32_t capacity = fill->place_count < FROZEN_COUNT_MAX ? fill->place_count : FROZEN_COUNT_MAX;

	if (frozen->pieces)
		return true;
	frozen->pieces = calloc(capacity + 1, sizeof(frozen->pieces[0]));
	for (uint32_t i = 0; frozen->pieces && i < fill->place_count && frozen->count < capacity; i++)
		if (fill->places[i].bytes >= FROZEN_BYTES_MIN)
			frozen->pieces[frozen->count++].index = i;
	return frozen->pieces != NULL;
}

int frozen_set(struct frozen *frozen, const struct fill *fill, const uint64_t *versions)
{
	if (!pieces_make(frozen, fill))
		return -ENOMEM;
	if (!frozen->is_watching)
		page_watch_begin();
	frozen->is_watching = true;
	for (struct frozen_piece *piece = frozen->pieces; piece < frozen->pieces + frozen->count; piece++) {
		if (piece->version != versions[piece->index])
			piece->data = NULL;
		piece->version = versions[piece->index];
	}
	return 0;
}

void frozen_finish(struct frozen *frozen)
{
	if (frozen->is_watching)
		page_watch_end();
	for (uint32_t i = 0; i < frozen->count; i++)
		backing_forget(&frozen->pieces[i].backing);
	free(frozen->pieces);
	*frozen = (struct frozen){0};
}

void frozen_drop(struct frozen *frozen, const struct fill *fill, const struct registration *registration,
		 uint32_t offered)
{
	const struct manifest *manifest = registration->manifest;
	const uint32_t count = registration->profile_count;
	struct profile *profiles;
	bool agrees;

	if (offered == frozen->offered)
		return;
	profiles = calloc(count + 1, sizeof(*profiles));
	agrees = offered != 0 && profiles && pieces_make(frozen, fill);
	for (uint32_t p = 0; agrees && p < count; p++)
		agrees = profile_parse(registration->profiles[p], strlen(registration->profiles[p]), &profiles[p],
				       NULL) == 0;
	/* Somebody else may have set the run's profiles. */
	agrees = agrees && profiles_dropped(profiles, count, manifest) == offered;
	for (struct frozen_piece *piece = frozen->pieces; frozen->pieces && piece < frozen->pieces + frozen->count;
	     piece++)
		piece->is_dropped = agrees && profiles_drop(profiles, count,
							    &manifest->tensors[manifest->pieces[piece->index].tensor]);
	frozen->offered = offered;
	frozen->dropped = agrees ? offered : 0;
	free(profiles);
}

void frozen_sample(const struct frozen *frozen, const struct manifest *manifest, const void *const *data,
		   uint8_t *stage, struct frozen_note *note)
{
	for (const struct frozen_piece *piece = frozen->pieces; piece < frozen->pieces + frozen->count; piece++) {
		const struct piece *own = &manifest->pieces[piece->index];
		const uint64_t bytes = dtype_bytes(manifest->tensors[own->tensor].dtype);
		uint64_t places[SUM_TERM_COUNT_MAX];
		const uint32_t count = piece->is_dropped ? weights_sum_places(manifest, piece->index, places) : 0;

		for (uint32_t i = 0; i < count; i++)
			memcpy(stage + own->stage_offset + places[i] * bytes,
			       (const uint8_t *)data[piece->index] + places[i] * bytes, bytes);
	}
	note->dropped = frozen->dropped;
}

/* Compares the windows of this turn. They cover the piece in turn_count turns. */
static bool windows_differ(const uint8_t *values, const uint8_t *copy, uint64_t bytes, uint64_t turn,
			   uint64_t turn_count)
{
	const uint64_t stride = (bytes + WINDOW_COUNT - 1) / WINDOW_COUNT,
		       share = (stride + turn_count - 1) / turn_count;
	const uint64_t width = share > WINDOW_BYTES_MIN ? share : WINDOW_BYTES_MIN;

	for (uint64_t at = turn % ((stride + width - 1) / width) * width; at < bytes; at += stride)
		if (memcmp(values + at, copy + at, width < bytes - at ? width : bytes - at) != 0)
			return true;
	return false;
}

/* copy: the piece in the stage, or NULL if the stage lacks it. The piece is watched from now on in either case. */
static bool piece_differs(const struct frozen *frozen, struct frozen_piece *piece, const struct fill *fill,
			  const uint8_t *values, const uint8_t *copy, struct backing_round *round)
{
	const uint64_t bytes = fill->places[piece->index].bytes, page_bytes = (uint64_t)getpagesize();
	/* The first and the last page hold other things too. */
	const uint64_t begin = -(uintptr_t)values % page_bytes, end = bytes - ((uintptr_t)values + bytes) % page_bytes;
	const bool is_untouched =
		begin + page_bytes <= bytes && page_watch_is_untouched(values + begin, end - begin, &piece->mark);

	/* A new mapping at the same address is not watched, so it counts as touched. */
	if (!is_untouched || piece->data != values)
		backing_forget(&piece->backing);
	if (!copy)
		return false;
	if (!is_untouched || piece->data != values || !backing_is_untouched(&piece->backing, round, values, bytes))
		return memcmp(values, copy, bytes) != 0;
	return memcmp(values, copy, begin) != 0 || memcmp(values + end, copy + end, bytes - end) != 0 ||
	       windows_differ(values, copy, bytes, frozen->turn, fill->stage_bytes / COMPARED_BYTES + 1);
}

bool frozen_prepare(struct frozen *frozen, struct fill *fill, const void *const *data, const uint8_t *stage,
		    struct frozen_note *note)
{
	uint8_t bits[sizeof(note->bits)] = {0};
	struct backing_round round = {0};
	bool is_current;

	frozen->turn++;
	for (uint32_t i = 0; i < frozen->count; i++) {
		struct frozen_piece *piece = &frozen->pieces[i];

		if (piece->version == 0 || piece->has_changed || piece->is_dropped)
			continue;
		piece->has_changed = piece_differs(
			frozen, piece, fill, data[piece->index],
			frozen_note_has(note, i) ? stage + fill->places[piece->index].offset : NULL, &round);
		piece->data = data[piece->index];
		if (!piece->has_changed)
			bits[i / 8] |= (uint8_t)(1U << i % 8);
	}
	backing_round_finish(&round);
	is_current = note->checksum != 0 && note->checksum == frozen->checksum &&
		     memcmp(bits, note->bits, sizeof(bits)) == 0;
	if (!is_current)
		note->checksum = 0;
	memcpy(note->bits, bits, sizeof(bits));
	for (uint32_t i = 0; i < frozen->count; i++)
		fill_leave_out(fill, frozen->pieces[i].index, frozen_note_has(note, i) || frozen->pieces[i].is_dropped);
	return is_current;
}

void frozen_seal(struct frozen *frozen, const struct fill *fill, const uint8_t *stage, struct frozen_note *note)
{
	uint64_t chain[2] = {0};

	note->checksum = 1; /* lets the bits count */
	for (uint32_t i = 0; i < frozen->count; i++) {
		const struct fill_place *place = &fill->places[frozen->pieces[i].index];

		if (!frozen_note_has(note, i))
			continue;
		chain[1] = layout_checksum(stage + place->offset, place->bytes) + i;
		chain[0] = layout_checksum(chain, sizeof(chain)) | 1;
	}
	note->checksum = frozen->checksum = chain[0];
}

void frozen_list_dropped(const struct frozen *frozen, const struct fill *fill, uint8_t *ret_dropped,
			 struct frozen_note *note)
{
	memset(ret_dropped, 0, fill->place_count);
	for (uint32_t i = 0; i < frozen->count; i++)
		ret_dropped[frozen->pieces[i].index] = frozen->pieces[i].is_dropped;
	note->dropped = frozen->dropped;
}

void frozen_describe(const struct fill *fill, const uint64_t *versions, struct frozen_note *note)
{
	/* A frozen piece that is dropped is not in the stage, so it must be copied once a profile keeps it. */
	uint64_t chain[2] = {0, note->dropped};
	bool has_frozen = false;

	for (uint32_t i = 0, bit = 0; i < fill->place_count; i++) {
		has_frozen = has_frozen || versions[i] != 0;
		if (fill->places[i].bytes < FROZEN_BYTES_MIN || bit == FROZEN_COUNT_MAX)
			continue;
		note->bits[bit / 8] |= (uint8_t)((versions[i] != 0) << bit % 8);
		bit++;
	}
	if (!has_frozen)
		return;
	chain[0] = layout_checksum(versions, fill->place_count * sizeof(versions[0]));
	note->checksum = layout_checksum(chain, sizeof(chain)) | 1;
}
