/*
 * The files of snapshot=: which version of which profile is to be written, and what became of it.
 *
 *     published -> due? -> ordered (its slot is pinned) -> written, given up
 *                   |         ^
 *                   +-> waiting, while the version before is still being written
 *
 * One version of a model at a time is being written, and its slot is pinned. So is that of a version that waits, and an
 * update that would make another one due waits too (on_disk_holds_update). With policy=coalesce nobody waits for the
 * disk: the newer version displaces the waiting one, whose slot is pinned only if two others are left for updates.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "proto/schedule/profile.h"
#include "proto/wire/limits.h"

struct model;
struct service;

/*
 * 0 when the model can keep the averages of these profiles. STATUS_EPROFILE with a sentence: the daemon has no state
 * directory, or the model too few slots.
 */
int snapshots_check(const struct service *service, const struct model *model, const struct profile *profiles,
                  uint32_t profile_count, struct reason *reason);

/* A version was published. step_previous: the step of the version before it; for the first version, one stride less than its own. */
void snapshots_published(struct service *service, const struct instant *now, struct model *model, uint64_t step_previous);

/*
 * The model has come from an earlier daemon, which may have died before it wrote an average that was due, or moved the files of lost
 * steps: this one does that. The log says so if this daemon has no state directory.
 */
void snapshots_adopted(struct service *service, const struct instant *now, struct model *model);

/*
 * If a run has finished, writes the last version of its post-hoc profiles, and of any other whose snapshot was due at a
 * step after the last push.
 */
void snapshots_finish(struct service *service, const struct instant *now, struct model *model);

/* The disk is free: begins to write the version that has waited for it. */
void snapshots_resume(struct service *service, const struct instant *now, struct model *model);

/* Has the files moved aside that are of later steps, or not in the run's lineage. None of those is written any more. */
void snapshots_rewind(struct service *service, const struct instant *now, struct model *model, uint64_t step);

/* While a load may still be undone, snapshots_rewind leaves the files of lost steps alone. This makes up for it. */
void snapshots_rewind_if_due(struct service *service, const struct instant *now, struct model *model);

/* "snapshots/MODEL" */
enum { SNAPSHOTS_DIRECTORY_BYTES_MAX = 16 + MODEL_NAME_BYTES_MAX };
void snapshots_directory(const struct model *model, char ret_directory[SNAPSHOTS_DIRECTORY_BYTES_MAX]);

/* Whether the model is a DDP node's copy, which writes no snapshots. Its directory is then that of rank 0's run. */
bool snapshots_are_borrowed(const struct model *model);

/* Whether a file is about to be written, or those of abandoned steps are about to be moved aside. */
bool snapshots_are_pending(const struct service *service, const struct model *model);
