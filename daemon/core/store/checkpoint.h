/*
 * Checkpoints of a model: when one is due, and what became of it. See generation.h for what lies on disk.
 *
 *     newer version -> asked for, interval over, enough updates, or the end -> written (its slot is pinned)
 *                                 ^                                              | failed
 *                                 +---- after 1 s, 2 s, 4 s ... 5 min -----------+
 *
 * The end is that of the daemon, or of the run: its last trainer has closed or died.
 *
 * Attributes, guards and the stride of a model may change without a new version. A checkpoint then writes only the manifest of the
 * generation on disk anew, and its averages stay.
 *
 * The newest version is written while updates go on in the other slots; a model with two slots waits for the disk. Of a
 * model, one version at a time is on its way to disk, as a checkpoint or as an archived average (archive.h).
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

/* Begins the model's checkpoint if one is due. */
void checkpoint_settle(struct service *service, const struct instant *now, struct model *model);

/* When checkpoint_settle must be called next; UINT64_MAX: something else will happen before. */
uint64_t checkpoint_due_ms(const struct service *service, const struct model *model);

/* The host has written a checkpoint, or failed to. */
void checkpoint_written(struct service *service, const struct instant *now, struct model *model);

/*
 * Whether the checkpoint waits for the next update, because profiles or tensors were changed and their average has not begun.
 */
bool checkpoint_lacks_version(const struct model *model);

/* Whether the daemon's end must wait for the model's checkpoint. */
bool checkpoint_owed(const struct service *service, const struct model *model);

/* Whether the state directory lacks the model's newest state. False without a state directory. */
bool checkpoint_is_behind(const struct service *service, const struct model *model);

/*
 * The model is to be removed on request: what is on disk goes aside first, so that nobody is told of a removal that a
 * crash would undo. 0 when that is done, or has failed; until then CALL_WAIT, and nothing is written for as long as the
 * request waits. -ENOMEM: nothing has happened.
 */
int checkpoint_discard(struct call *call, struct model *model);

/* The host has set the checkpoints of a model aside, or failed to. model: NULL when it is gone. */
void checkpoint_discarded(struct service *service, struct model *model, const struct file_order *order);

/* The newest version is written as soon as it can be, as if somebody had asked for it. */
void checkpoint_hasten(struct service *service, struct model *model);

/* What is to be said of all models: whose checkpoint was written last by this daemon, and whose fails. NULL: none's. */
struct checkpoint_news {
	const struct model *latest, *failing;
};
struct checkpoint_news checkpoint_news(const struct service *service);

/* Whether the daemon has a place for checkpoints. */
bool checkpoint_possible(const struct service *service);
