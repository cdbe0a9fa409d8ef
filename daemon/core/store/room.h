/*
 * Leaves room on the disk for the script's own checkpoints (keep-free=).
 *
 * A write carries its reserve, and the disk thread does not begin it unless that much stays free. When a write finds no
 * room, the run gives up its spare versions, and the write is repeated once. The run then keeps only its best versions
 * and the latest scored one, until a write finds ample room. No other run's files are touched.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/store/job.h"

/* Has a write leave the reserve free. Without this call it only has to fit. */
void room_reserve(const struct service *service, const struct model *model, struct store_job *job);

/* Whether a write has failed for lack of disk space, or was not begun for that reason. */
bool room_was_lacking(const struct store_job *job);

/*
 * Must be called first by the `done` of each write of averages. True: the job has been submitted again behind deletions
 * that make room, and the caller must return at once.
 */
bool room_retry(struct service *service, const struct instant *now, struct model *model, struct store_job *job);

/* Drops the run's spare versions if room is short. Returns whether there were any. cleanup_versions deletes them. */
bool room_drop_spares(struct service *service, struct model *model);

/* The warning about disk space for the model's current trainers, or NULL. It stays the same, so that they show it once.
 */
const char *room_warning(const struct model *model);
