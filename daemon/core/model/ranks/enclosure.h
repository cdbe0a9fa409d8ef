/*
 * The enclosure of a snapshot: what its trainer has pushed beside the values. In the library it is struct emad_enclosure.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/refine.h"
#include "proto/wire/limits.h"

struct model;

struct enclosure {
	char *metadata; /* owned; JSON object, NULL for none */
	bool seeds;     /* the snapshot is the average itself */
	char profile[PROFILE_NAME_BYTES_MAX + 1]; /* with seeds: whose average it is */
	uint64_t updates;                         /* with seeds: how many the average has had */
	double weight; /* how many calls of the schedules the snapshot counts for; 0: as many as its step says */
	double calls;  /* with seeds: the calls that schedule_resumed_at takes; 0: not said */
	struct refinement refinement; /* with seeds */
};

/* Frees what an enclosure holds, and empties it. */
void enclosure_clear(struct enclosure *enclosure);

/* Moves the contents of `other` to `enclosure`, whose own contents are freed. */
void enclosure_take(struct enclosure *enclosure, struct enclosure *other);

/* Takes the metadata out of an enclosure; the caller frees them. */
char *enclosure_take_metadata(struct enclosure *enclosure);

/* Writes the enclosure of a stage's snapshot where the next daemon finds it. The stage must still be free. */
void enclosure_write(struct model *model, uint32_t rank, uint32_t stage, const struct enclosure *enclosure);
