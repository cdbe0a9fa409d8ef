/*
 * What lies on disk of a model, and the marks of checkpoints that stay, for the thread of files.c. Reads, but for the
 * marks, and looks at sizes and at manifests, not at the averages themselves.
 */
#pragma once

#include "daemon/io/store/place.h"

struct store_job;

/* JOB_HISTORY. Directories that do not exist count as empty. */
int files_history(const struct files_place *place, struct store_job *job);

/* JOB_MARK; succeeds also if the checkpoint is as it should be already. STATUS_ENOVERSION lists the steps that exist. */
int files_mark(const struct files_place *place, struct store_job *job);

/* JOB_VERIFY */
int files_verify(const struct files_place *place, struct store_job *job);
