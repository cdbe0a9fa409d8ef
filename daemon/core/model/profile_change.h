/*
 * Changing what a model averages while it is read and trained: other profiles (a profile change) or other tensors (a
 * successor). See model.h for the picture.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "daemon/core/model/owner.h"
#include "proto/schedule/profile.h"
#include "proto/wire/limits.h"

struct geometry;
struct model;
struct placement;

/* The newest version of a model's earlier geometry: read until the first update after the change, never written. */
struct old_average {
	struct memory memory; /* none where there is no old average */
	struct geometry *geometry; /* owned */
	struct placement *sources; /* owned; where in this memory the model's geometry finds the old shadows */
	uint32_t anew; /* bits by index: profiles of the model's geometry that do not go on from the old average */
};

/* Another geometry, and slots for it on their way. */
struct profile_change {
	struct geometry *geometry; /* owned; NULL: none is wanted */
	bool swaps;                /* the present slots fit the geometry: no memory is needed */
	bool made;                 /* everything is there, to be adopted when no update runs */
	bool manages;              /* a command asked for the change, not a registration */
	struct owner memory_owner; /* for whom the model's memory counts after the change */
	struct memory slots[SLOT_COUNT_MAX];
	uint64_t slot_bytes_sum; /* of the memory */
};

/*
 * Makes the model average by these profiles. *ret_done: the model does so already, or from now on, because its slots can
 * stay as they are. Else profile_change_complete does the rest later: after the update under way (*ret_order false), or when the new
 * slots, which the caller must order at once (*ret_order true and the order filled in), have been made. Meanwhile no other change
 * begins. Failures of profiles as geometry_create; -ENOMEM.
 */
int profile_change_begin(struct model *model, const struct profile *profiles, uint32_t profile_count, bool *ret_done,
                         bool *ret_order, struct segment_order *order, struct reason *reason);

/*
 * As profile_change_begin, for a model that was just read from disk and whose profiles were changed after its newest version. New
 * slots must be ordered.
 */
int profile_change_resume(struct model *model, const struct profile *profiles, uint32_t profile_count,
                          struct segment_order *order, struct reason *reason);

/* The slots have been made (or not: status); they are adopted as soon as no update runs. */
void profile_change_made(struct model *model, const struct segment_order *order, const struct host *host);

/*
 * Adopts slots that were made, if no update runs. Old slots but the newest version's are given back. *ret_adopted says
 * whether anything changed; on failure, with a sentence, all is as before and the new slots are given back.
 */
int profile_change_complete(struct model *model, const struct host *host, bool *ret_adopted, struct reason *reason);

/*
 * The successor takes over its predecessor's newest version and what goes with it. No update of the predecessor may
 * run.
 */
int profile_change_inherit(struct model *successor, const struct host *host, struct reason *reason);

/* Lets go of slots that nobody will adopt. */
void profile_change_drop(struct model *model, const struct host *host);

/* Finds what each profile of a geometry goes on from. -ENOMEM. */
int old_average_connect(struct old_average *old_average, const struct geometry *geometry);

/* Another old average takes the place of the one there is, which is returned. */
struct old_average old_average_take(struct old_average *old_average, struct old_average *other);

/* Frees the old average, when a version in the new slots has been published. */
void old_average_drop(struct old_average *old_average, const struct host *host);
