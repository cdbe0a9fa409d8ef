/*
 * Cuts the wanted tensors into parts, and puts the parts that have come into their places. See partial_view.h.
 */
#include "client/view/partial_view.h"

#include "client/files/output_dtype.h"
#include "proto/tensor/convert.h"
#include "proto/util/array.h"
#include "proto/wire/limits.h"
#include "proto/wire/message.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>

void partial_view_finish(struct partial_view *partial)
{
	file_layout_destroy(partial->layout);
	free(partial->places);
	free(partial->spans);
	free(partial->parts);
	*partial = (struct partial_view){.tensors = NULL};
}

static int places_find(struct partial_view *partial)
{
	const struct file_layout *layout = partial->layout;
	uint64_t at = layout->header_bytes;

	partial->places = calloc((size_t)partial->tensors->entry_count + 1, sizeof(*partial->places));
	if (!partial->places)
		return -ENOMEM;
	for (uint32_t i = 0; i < layout->tensor_count; i++) {
		partial->places[layout->tensors[i].index] = at;
		at += layout->tensors[i].bytes;
	}
	return 0;
}

static int span_add(struct partial_view *partial, uint64_t offset, uint32_t entry)
{
	struct partial_view_span *spans = array_grow(partial->spans, partial->span_count, &partial->span_capacity, sizeof(*spans));

	if (!spans)
		return -ENOMEM;
	partial->spans = spans;
	spans[partial->span_count++] = (struct partial_view_span){.offset = offset, .entry = entry};
	return 0;
}

static int part_add(struct partial_view *partial)
{
	struct partial_view_part *parts = array_grow(partial->parts, partial->count, &partial->capacity, sizeof(*parts));

	if (!parts)
		return -ENOMEM;
	partial->parts = parts;
	parts[partial->count++] = (struct partial_view_part){.first = partial->span_count};
	return 0;
}

/*
 * Adds wanted bytes of a tensor, which begin at an offset of the daemon's image, to the last part; if that is full, to a new one.
 * *ret_bytes receives how many had room there. An element is never cut.
 */
static int bytes_add(struct partial_view *partial, uint64_t offset, uint64_t bytes, uint32_t entry, uint64_t *ret_bytes)
{
	const enum dtype kept = partial->tensors->entries[entry].dtype, wire = runs_wire_dtype(partial->wire, kept);
	const uint64_t width = dtype_bytes(kept);
	struct partial_view_part *part = partial->count > 0 ? &partial->parts[partial->count - 1] : NULL;
	struct partial_view_span *span = part && part->count > 0 ? &partial->spans[partial->span_count - 1] : NULL;
	bool extends = span && span->offset + span->bytes == offset;
	uint64_t room;
	int code = 0;

	if (!part || CHUNK_BYTES_MAX - part->bytes < width || (!extends && part->count == FETCH_RANGE_COUNT_MAX)) {
		code = part_add(partial);
		extends = false;
	}
	if (code == 0 && !extends)
		code = span_add(partial, offset, entry);
	if (code)
		return code;
	part = &partial->parts[partial->count - 1];
	span = &partial->spans[partial->span_count - 1];
	room = (CHUNK_BYTES_MAX - part->bytes) / width * width;
	bytes = bytes < room ? bytes : room;
	span->bytes += bytes;
	part->count += extends ? 0 : 1;
	part->bytes += bytes;
	part->wire_bytes += bytes / width * dtype_bytes(wire);
	*ret_bytes = bytes;
	return 0;
}

/* Adds the bytes at..end of a tensor to the parts. */
static int entry_cut(struct partial_view *partial, uint32_t index, uint64_t at, uint64_t end)
{
	const struct safetensors_entry *entry = &partial->tensors->entries[index];
	uint64_t bytes;

	for (; at < end; at += bytes) {
		int code = bytes_add(partial, entry->offset + at, end - at, index, &bytes);

		if (code)
			return code;
	}
	return 0;
}

/* Adds the elements that a wish names to the parts. */
static int elements_cut(struct partial_view *partial, const struct partial_view_wish *wish, struct reason *reason)
{
	for (size_t i = 0; i < wish->element_count; i++) {
		const struct emad_elements *elements = &wish->elements[i];
		const struct safetensors_entry *entry = safetensors_find(partial->tensors, elements->tensor);
		uint32_t index = entry ? (uint32_t)(entry - partial->tensors->entries) : 0;
		uint64_t width, count;
		int code;

		if (!entry || (wish->chosen && !wish->chosen[index]))
			continue;
		width = dtype_bytes(entry->dtype);
		count = entry->bytes / width;
		if (elements->first > count || elements->count > count - elements->first)
			return reason_set(reason, STATUS_EARGUMENT,
			                  "cannot read %" PRIu64 " elements of '%s' at offset %" PRIu64 ": it has "
			                  "only %" PRIu64,
			                  elements->count, entry->name, elements->first, count);
		code = entry_cut(partial, index, elements->first * width, (elements->first + elements->count) * width);
		if (code)
			return code;
	}
	return 0;
}

/* Adds everything that is wanted to the parts. */
static int parts_cut(struct partial_view *partial, const struct partial_view_wish *wish, struct reason *reason)
{
	if (wish->elements)
		return elements_cut(partial, wish, reason);
	for (uint32_t i = 0; i < partial->tensors->entry_count; i++) {
		int code = wish->chosen && !wish->chosen[i] ? 0 : entry_cut(partial, i, 0, partial->tensors->entries[i].bytes);

		if (code)
			return code;
	}
	return 0;
}

/* Puts the bytes of a span into the new image. Returns where the next span begins in the body. */
static const uint8_t *span_spread(const struct partial_view *partial, const struct partial_view_span *span, const uint8_t *body,
                                  uint8_t *file)
{
	uint64_t at = span->offset, end = span->offset + span->bytes;

	for (uint32_t i = span->entry; at < end; i++) {
		const struct safetensors_entry *entry = &partial->tensors->entries[i];
		const uint64_t entry_end = entry->offset + entry->bytes, stop = entry_end < end ? entry_end : end;
		const uint64_t width = dtype_bytes(entry->dtype), count = (stop - at) / width;
		const enum dtype wire = runs_wire_dtype(partial->wire, entry->dtype);
		const enum dtype dtype = output_dtype_kept(partial->served, entry->dtype);

		if (entry->bytes == 0)
			continue;
		convert_elements(wire, body, dtype, file + partial->places[i] + (at - entry->offset) / width * dtype_bytes(dtype), count);
		body += count * dtype_bytes(wire);
		at = stop;
	}
	return body;
}

void partial_view_spread(const struct partial_view *partial, const struct partial_view_part *part, const uint8_t *body, uint8_t *file)
{
	for (uint64_t i = 0; i < part->count; i++)
		body = span_spread(partial, &partial->spans[part->first + i], body, file);
}

size_t partial_view_ranges(const struct partial_view *partial, const struct partial_view_part *part, uint8_t *ranges)
{
	for (uint64_t i = 0; i < part->count; i++) {
		const struct partial_view_span *span = &partial->spans[part->first + i];

		range_number_write(ranges + i * FETCH_RANGE_BYTES, span->offset);
		range_number_write(ranges + i * FETCH_RANGE_BYTES + FETCH_RANGE_BYTES / 2, span->bytes);
	}
	return part->count * FETCH_RANGE_BYTES;
}

int partial_view_plan(const struct safetensors *tensors, const struct partial_view_wish *wish, struct partial_view *ret_partial,
                      struct reason *reason)
{
	const enum emad_served_dtype served = wish->served;
	const enum dtype dtype = served == EMAD_DTYPE_KEPT ? RUNS_AS_KEPT : output_dtype_kept(served, DTYPE_F32);
	/* Values get longer as F64: they travel as they are, and are converted on this host. */
	struct partial_view partial = {.tensors = tensors, .served = served, .wire = dtype == DTYPE_F64 ? RUNS_AS_KEPT : dtype};
	int code = file_layout_create(tensors, dtype, wish->chosen, &partial.layout, reason);

	if (code == 0)
		code = places_find(&partial);
	if (code == 0)
		code = parts_cut(&partial, wish, reason);
	if (code) {
		partial_view_finish(&partial);
		return code;
	}
	*ret_partial = partial;
	return 0;
}
