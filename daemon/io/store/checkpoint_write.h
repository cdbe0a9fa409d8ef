/*
 * Writes one checkpoint: under a temporary name, with every file and the directory synchronised, and then renamed. So
 * it is complete, or not there.
 */
#pragma once

#include "daemon/io/store/place.h"

struct job_save;
struct store_job;

/* Writes the job's checkpoint into a model's directory. If it succeeds, `reason` may be a warning. */
int files_checkpoint_write(const struct files_place *place, int directory, struct store_job *job,
			   struct reason *reason);

/* Renames a checkpoint that is in the way to "NAME.old-TIME". */
int files_checkpoint_displace(const struct files_place *place, int directory, const char *name, uint64_t wall_us,
			      struct reason *reason);

/* Appends the files with their checksums to the manifest. Returns the bytes of the whole. */
size_t files_manifest_end(struct job_save *save);
