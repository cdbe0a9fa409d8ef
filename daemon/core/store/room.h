/*
 * Leaves room on the disk for the script's own checkpoints (keep-free=).
 *
 * A write carries its reserve, and the disk thread does not begin it unless that much stays free. So a disk with room
 * costs one statvfs. Otherwise the job comes back with the free space, room_decide (room_policy.h) chooses among the
 * run's files, and the job is repeated behind their deletion. No other run's files are touched. A write that would
 * exceed disk-max-per-user takes the same way.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/store/job.h"

/* What the script's checkpoint is expected to take, for this node's shard. */
uint64_t room_reserve_bytes(const struct service *service, const struct model *model);

/* Gives a write its reserve. Without this call it only has to fit, and spares go only if it does not. */
void room_reserve(const struct service *service, const struct model *model, struct store_job *job);

/* Whether a write has failed for lack of disk space, or was not begun for that reason. */
bool room_was_lacking(const struct store_job *job);

/*
 * Must be called first by the `done` of each write of averages. True: the job has been submitted again, and the caller
 * must return at once. A checkpoint that has to be decided anew gets the status -ECANCELED.
 */
bool room_retry(struct service *service, const struct instant *now, struct model *model, struct store_job *job);

/* The warning about disk space for the model's current trainers, or NULL. It stays the same, so that they show it once.
 */
const char *room_warning(const struct model *model);
