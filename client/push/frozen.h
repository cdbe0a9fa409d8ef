/*
 * Fills a stage without copying the frozen weights that it has already (proto/wire/frozen.h).
 *
 * The program says which pieces are frozen, and gives each a version. A piece is compared with its copy in the stage
 * when its version or its address is new. A piece that has changed is copied in every push from then on.
 *
 * Pieces that all profiles drop are left out too, frozen or not.
 *
 * Used by one thread at a time.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/push/fill.h"
#include "client/push/registration.h"
#include "proto/wire/frozen.h"

/* A piece that has a bit in a frozen_note. */
struct frozen_piece {
	uint32_t index;
	uint64_t version; /* as for emad_freeze */
	const void *data; /* where it was in the last push. NULL: its version has changed since */
	bool is_due;      /* to be compared in this push */
	bool has_changed;
	bool is_dropped;
};

struct frozen {
	uint32_t count;
	struct frozen_piece *pieces;     /* owned; NULL until one is frozen or dropped */
	uint32_t offered, dropped;       /* the stage_header's `dropped`, and that if the trainer agrees, or else 0 */
	uint64_t checksum;               /* of the stage that was last filled whole */
	uint64_t taken[STAGE_COUNT_MAX]; /* by stage: its note's checksum when emad_stage_take has handed it out */
};

/* versions: one for each piece of `fill`. -ENOMEM. */
int frozen_set(struct frozen *frozen, const struct fill *fill, const uint64_t *versions);
void frozen_finish(struct frozen *frozen);

/* Takes the stage_header's `dropped`, before frozen_prepare. */
void frozen_drop(struct frozen *frozen, const struct fill *fill, const struct registration *registration,
		 uint32_t offered);

/* Copies what the stage needs of the dropped pieces, and notes that it lacks the rest. */
void frozen_sample(const struct frozen *frozen, const struct manifest *manifest, const void *const *data,
		   uint8_t *stage, struct frozen_note *note);

/* Finds the pieces that have changed, before frozen_prepare. shared_out: threads help. */
void frozen_compare(struct frozen *frozen, struct fill *fill, const void *const *data, const uint8_t *stage,
		    const struct frozen_note *note, bool shared_out);

/*
 * Has `fill` leave out what the stage has, and returns whether that is anything. Writes the bits of the stage's note.
 * If it returns false, frozen_seal must follow the copy.
 */
bool frozen_prepare(struct frozen *frozen, struct fill *fill, struct frozen_note *note);

/* Writes the checksum of a stage that was filled whole. */
void frozen_seal(struct frozen *frozen, const struct fill *fill, const uint8_t *stage, struct frozen_note *note);

/* For a stage that the program fills itself: sets a byte for each piece, and notes that the stage lacks those. */
void frozen_list_dropped(const struct frozen *frozen, const struct fill *fill, uint8_t *ret_dropped,
			 struct frozen_note *note);

/* Writes the bits and the checksum for such a stage, after `dropped`. `versions` stand for the values. */
void frozen_describe(const struct fill *fill, const uint64_t *versions, struct frozen_note *note);
