/*
 * Compares frozen weights with their copies in a stage. See frozen.h.
 */
#include "client/push/frozen.h"

#include "proto/schedule/profile.h"
#include "proto/tensor/weights_sum.h"

#include <errno.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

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
	for (struct frozen_piece *piece = frozen->pieces; piece < frozen->pieces + frozen->count; piece++) {
		if (piece->version != versions[piece->index])
			piece->data = NULL;
		piece->version = versions[piece->index];
	}
	return 0;
}

void frozen_finish(struct frozen *frozen)
{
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

static bool is_frozen(const struct frozen_piece *piece)
{
	return piece->version != 0 && !piece->has_changed && !piece->is_dropped;
}

/* What the threads of one frozen_compare share. */
struct comparison {
	struct frozen *frozen;
	const struct fill *fill;
	const uint8_t *stage;
	_Atomic uint32_t next; /* the first piece that no thread has taken */
};

static void pieces_compare(void *context)
{
	struct comparison *comparison = context;

	for (uint32_t i; (i = comparison->next++) < comparison->frozen->count;) {
		struct frozen_piece *piece = &comparison->frozen->pieces[i];
		const struct fill_place *place = &comparison->fill->places[piece->index];

		if (piece->is_due && memcmp(piece->data, comparison->stage + place->offset, place->bytes) != 0)
			piece->has_changed = true;
	}
}

void frozen_compare(struct frozen *frozen, struct fill *fill, const void *const *data, const uint8_t *stage,
		    const struct frozen_note *note, bool shared_out)
{
	struct comparison comparison = {.frozen = frozen, .fill = fill, .stage = stage};
	uint64_t bytes = 0;

	for (uint32_t i = 0; i < frozen->count; i++) {
		struct frozen_piece *piece = &frozen->pieces[i];

		/* A piece that the stage lacks is about to be copied. */
		piece->is_due = is_frozen(piece) && piece->data != data[piece->index] && frozen_note_has(note, i);
		piece->data = data[piece->index];
		bytes += piece->is_due ? fill->places[piece->index].bytes : 0;
	}
	fill_run(fill, pieces_compare, &comparison, shared_out ? bytes : 0);
}

bool frozen_prepare(struct frozen *frozen, struct fill *fill, struct frozen_note *note)
{
	uint8_t bits[sizeof(note->bits)] = {0};
	bool is_current;

	for (uint32_t i = 0; i < frozen->count; i++)
		bits[i / 8] |= (uint8_t)(is_frozen(&frozen->pieces[i]) << i % 8);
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
