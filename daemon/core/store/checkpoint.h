/*
 * Writes a model's checkpoints when checkpoint_policy.h says so, and answers those who wait for them. See
 * proto/format/generation.h for what is on disk.
 *
 * The newest version is written while updates go on in the other slots; a model with two slots waits for the disk. Of a
 * model, one version at a time is on its way to disk, as a checkpoint or as a file of snapshot= (snapshots.h).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "proto/wire/limits.h"

struct call;
struct model;
struct service;
struct viewer;

/* Begins the model's checkpoint if one is due. */
void checkpoint_settle(struct service *service, const struct instant *now, struct model *model);

/* When checkpoint_settle must be called next; UINT64_MAX: something else will happen before. */
uint64_t checkpoint_due_ms(const struct service *service, const struct model *model);

/* Whether the checkpoint waits for the next update, because the tensors were changed and their average has not begun. */
bool checkpoint_lacks_version(const struct service *service, const struct model *model);

/* Whether the daemon's end must wait for the model's checkpoint. */
bool checkpoint_owed(const struct service *service, const struct model *model);

/* Whether the state directory lacks the model's newest state. False without a state directory. */
bool checkpoint_is_behind(const struct service *service, const struct model *model);

/* Whether the newest version and the metadata are on disk, and for several nodes the version before it. */
bool checkpoint_is_complete(const struct model *model);

/* Asks for the newest version on disk. True once that ticket has its answer in checkpoint.answer; else the request has
 * to wait. */
bool checkpoint_request(struct call *call, struct model *model, uint64_t ticket);

/*
 * Has the request wait until the model's metadata is on disk: CALL_WAIT, or 0. Nobody waits while it cannot be written.
 * is_interim: see checkpoint_policy.h.
 */
int checkpoint_await_metadata(struct call *call, struct model *model, bool is_interim);

/* As checkpoint_await_metadata, but the request does not wait. */
void checkpoint_in_background(struct call *call, struct model *model, bool is_interim);

/*
 * Called when a scored version has been written in the background, before an update can take its slot. The daemons of a
 * sharded model are at different steps by then, so each begins its checkpoint with that version, and they have a step in
 * common.
 */
void checkpoint_write_scored(struct service *service, const struct instant *now, struct model *model, uint32_t slot);

/* Has the checkpoint under way given up soon, unless it lists a best score or was requested. Returns whether it is. */
bool checkpoint_cancel(struct model *model);

/* No more checkpoints begin, because the model's files are being deleted. */
void checkpoint_cease(struct model *model);

/*
 * Has all that a model has accepted written, before something is taken away from it. No older checkpoint is deleted for
 * that: the request may be about to go back to one. 0, CALL_WAIT, or why it cannot be written.
 */
int checkpoint_flush(struct call *call, struct model *model);

/* Whether a checkpoint that began after the request came has been written. */
bool checkpoint_has_written_for(const struct call *call, const struct model *model);

/* The newest version is written as soon as it can be, as if somebody had asked for it. */
void checkpoint_hasten(struct service *service, struct model *model);

/* What is to be said of all models: whose checkpoint was written last by this daemon, and whose fails. NULL: none's. */
struct checkpoint_news {
	const struct model *latest, *failing;
};
struct checkpoint_news checkpoint_news(const struct service *service, const struct viewer *viewer);

/* Whether the daemon has a place for checkpoints. */
bool checkpoint_possible(const struct service *service);
