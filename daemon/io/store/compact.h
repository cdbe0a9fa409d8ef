/*
 * Leaves the padding of the headers (image.h) out of a small version on disk. It is about 100 KiB for each file.
 *
 * Only `prune` does this, and only to versions that are kept for a score and share no files with a checkpoint. The copy
 * replaces the version as any JOB_SAVE of it would.
 */
#pragma once

#include "daemon/core/store/job.h"
#include "daemon/io/store/place.h"

/* How many bytes the version in the directory `fd` can lose. 0 also if it is too large for that to be worth a write. */
uint64_t files_compact_measure(const struct files_place *place, int fd, const struct stored_directory *version);

/* Reads and verifies the version of a SAVE_COMPACT, and gives the job its manifest and its shortened files. */
int files_compact_read(const struct files_place *place, struct store_job *job);
