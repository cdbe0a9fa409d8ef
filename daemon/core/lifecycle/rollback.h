/*
 * Going back: to the newest version of a step or an earlier one that is still there, in a slot or on disk.
 *
 *     asked -> seeking (the disk is looked at) -> sought -> in a slot -----------------------------> taken
 *                 ^                                 |                                                  ^
 *                 |                                 +-> on disk -> filling (read into a slot) -> filled +
 *                 |                                 +-> in a slot that readers have -> copying -> filled
 *                 +---- damaged, or gone ----------------------------+
 *
 * A checkpoint of other profiles is read into a slot of its own, which is made first. It is to the model what its newest
 * version is after a change of profiles: the next update goes on from there, and profiles that it lacks begin.
 *
 * The later steps are written first, and stay on disk as an archived run (lifecycle/replace.h).
 *
 * It becomes a new version, and the newest of all: numbers only rise. Until then the newest version stays what it was
 * and no update begins, so that a daemon that dies half-way leaves the one or the other. One request of a model at a time; it
 * waits meanwhile, and when it goes away nothing has happened.
 *
 * Loop thread only; what takes time is done by the host.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/geometry.h"
#include "daemon/core/host.h"
#include "daemon/core/model/generation_text.h"

struct call;
struct model;
struct service;

/* A version to go back to. */
struct rollback_target {
	bool on_disk;
	uint32_t slot; /* where it is, or was read into */
	uint64_t version, step, updates;
	bool archives; /* the later steps have been written, to stay as an archived run */
};

/*
 * 0 when the version is at hand and no update runs: rollback_take may follow at once. CALL_WAIT. STATUS_ENOVERSION with a
 * sentence that says which steps there are; STATUS_EMANIFEST, STATUS_EPROFILE: on disk are other tensors or profiles;
 * what the disk says. The newest version of all is at hand at any time.
 */
int rollback_reach(struct call *call, struct model *model, uint64_t step, struct rollback_target *ret_target);

/* Says to which version rollback_reach would go back. Reads no averages, and lets updates go on. */
int rollback_look(struct call *call, struct model *model, uint64_t step, struct rollback_target *ret_target);

/* Makes it the newest of all. change: as the history has it. Returns the id under which the later steps are archived, or 0. */
uint64_t rollback_take(struct service *service, const struct instant *now, struct model *model,
                   const struct rollback_target *target, const char *change);

/* The request of that number has been answered, or no longer needs the version. */
void rollback_drop(struct service *service, struct model *model, uint64_t asker);

/* The host has made the memory, or failed to. */
void rollback_made(struct service *service, struct model *model, struct segment_order *order);

/* The workers have copied the version to the slot that is to be the newest. */
void rollback_copied(struct service *service, struct model *model);

/* Gives the slot back if the client that asked for the rollback has gone away. */
void rollback_sweep(struct service *service, struct model *model);
