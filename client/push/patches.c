/*
 * Lists the ranges of a stage that must be sent, and packs them. See patches.h.
 */
#include "client/push/patches.h"

#include "proto/tensor/weights_sum.h"
#include "proto/wire/message.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* Rounding outwards sends a few more bytes, which are right or do not count, and keeps elements within one patch. */
static void range_add(struct patches *patches, uint64_t offset, uint64_t bytes)
{
	const uint64_t step = PATCH_ALIGNMENT;
	const struct patch_range range = {offset - offset % step, roundup(offset + bytes, step)};
	struct patch_range *last = patches->range_count ? &patches->ranges[patches->range_count - 1] : NULL;

	if (!last || range.begin < last->begin || range.begin > last->end) {
		last = &patches->ranges[patches->range_count++];
		*last = (struct patch_range){range.begin, range.begin};
	}
	if (range.end > last->end) {
		patches->bytes += range.end - last->end;
		last->end = range.end;
	}
}

int patches_list(struct patches *patches, const struct manifest *manifest, const struct frozen *pieces)
{
	const uint64_t sample_count = patches->note.dropped ? (uint64_t)pieces->count * SUM_TERM_COUNT_MAX : 0;

	patches->ranges = reallocarray(NULL, 1 + manifest->piece_count + sample_count, sizeof(patches->ranges[0]));
	if (!patches->ranges)
		return -ENOMEM;
	range_add(patches, 0, 1); /* The note needs a patch to travel in. */
	for (uint32_t i = 0, bit = 0; i < manifest->piece_count; i++) {
		const struct piece *piece = &manifest->pieces[i];
		const uint64_t element_bytes = dtype_bytes(manifest->tensors[piece->tensor].dtype);
		const bool has_bit = piece->element_count * element_bytes >= FROZEN_BYTES_MIN && bit < FROZEN_COUNT_MAX;
		const bool is_kept = has_bit && patches->keeps && frozen_note_has(&patches->note, bit);
		const bool is_dropped = has_bit && patches->note.dropped && pieces->pieces[bit].is_dropped;
		uint64_t places[SUM_TERM_COUNT_MAX];
		const uint32_t count = is_dropped && !is_kept ? weights_sum_places(manifest, i, places) : 0;

		for (uint32_t k = 0; k < count; k++)
			range_add(patches, piece->stage_offset + places[k] * element_bytes, element_bytes);
		if (!is_kept && !is_dropped && piece->element_count > 0)
			range_add(patches, piece->stage_offset, piece->element_count * element_bytes);
		bit += has_bit;
	}
	return 0;
}

uint8_t *patches_body(const struct patches *patches, const struct manifest *manifest, enum dtype wire,
		      const uint8_t *stage, uint64_t offset, size_t *ret_bytes)
{
	uint64_t room = MIN(patches->bytes - offset, CHUNK_BYTES_MAX);
	uint8_t *body = malloc(sizeof(patches->note) + (size_t)patches->range_count * FETCH_RANGE_BYTES + room);
	uint8_t *next;

	if (!body)
		return NULL;
	next = mempcpy(body, &patches->note, sizeof(patches->note));
	for (const struct patch_range *range = patches->ranges; room > 0; range++) {
		const uint64_t skipped = MIN(offset, range->end - range->begin), begin = range->begin + skipped;
		const uint64_t taken = MIN(room, range->end - begin);

		offset -= skipped;
		room -= taken;
		if (taken > 0) {
			const uint64_t bytes = MIN(taken, manifest->stage_bytes - begin);

			range_number_write(next, begin);
			range_number_write(next + FETCH_RANGE_BYTES / 2, bytes);
			next += FETCH_RANGE_BYTES;
			runs_narrow(&manifest->runs, wire, begin, bytes, stage + begin, next);
			next += runs_wire_bytes(&manifest->runs, wire, begin, bytes);
		}
	}
	*ret_bytes = (size_t)(next - body);
	return body;
}
