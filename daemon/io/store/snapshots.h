/*
 * Writes the files of snapshot=, one for each step: "snapshots/run42/net/ema/....safetensors". See daemon/core/store/snapshots.h.
 *
 * A file is written under a temporary name, synchronised, renamed, and its directory synchronised. So it is complete, or not there.
 */
#pragma once

#include "daemon/io/store/place.h"

struct store_job;

/* JOB_SNAPSHOT, JOB_REWIND. Each item gets its own status; this returns 0. */
int files_snapshots_write(const struct files_place *place, struct store_job *job);

/* Hands the job's failure down to all its items. */
void files_snapshots_refuse(struct store_job *job);
