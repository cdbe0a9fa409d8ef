/*
 * Which pieces of a snapshot are frozen weights, so that neither side has to touch them in every update.
 *
 * A stage holds the whole snapshot. Beside it the trainer notes its frozen pieces, and a checksum of them. The
 * trainer does not copy them into a stage that has them already. The daemon leaves an average alone that equals its
 * frozen weights. The notes follow the stage_header, so they outlast a daemon together with the snapshot, and a daemon
 * may ignore them.
 *
 * The exception are pieces that all profiles drop. If the stage_header's `dropped` is the trainer's own
 * profiles_dropped, the stage needs only those of their elements that weights_sum reads.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/layout.h"

enum {
	FROZEN_BYTES_MIN = 64 * 1024, /* smaller pieces are not worth it, and have no bit */
	FROZEN_COUNT_MAX = 3776,
};

struct frozen_note {
	uint64_t checksum;                  /* over `bits` and the values of those pieces; 0: nothing is frozen */
	uint64_t step;                      /* of the snapshot, so that the note of an earlier trainer does not count */
	uint64_t dropped;                   /* the profiles_dropped of the pieces that the stage lacks; 0: none */
	uint8_t bits[FROZEN_COUNT_MAX / 8]; /* bit i: the rank's i-th piece of at least FROZEN_BYTES_MIN */
};

_Static_assert(sizeof(struct stage_header) + STAGE_COUNT_MAX * sizeof(struct frozen_note) <= LAYOUT_PAGE_BYTES,
	       "the first stage begins behind one page");

/* segment: the start of a stage segment. */
static inline struct frozen_note *frozen_note_of(uint8_t *segment, uint32_t stage)
{
	return (struct frozen_note *)(void *)(segment + sizeof(struct stage_header)) + stage;
}

/* Whether the snapshot of a step lacks pieces, and not just those of this profiles_dropped. */
static inline bool frozen_note_lacks(const struct frozen_note *note, uint64_t step, uint32_t dropped)
{
	return note->dropped != 0 && note->step == step && note->dropped != dropped;
}

static inline bool frozen_note_has(const struct frozen_note *note, uint32_t bit)
{
	return note->checksum != 0 && bit < FROZEN_COUNT_MAX && (note->bits[bit / 8] >> bit % 8 & 1);
}
