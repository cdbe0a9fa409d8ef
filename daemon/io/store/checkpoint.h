/*
 * Writes checkpoints: JOB_SAVE.
 *
 * A checkpoint is written under a temporary name, with every file and the directory synchronised, then renamed, and the directory
 * above synchronised. So it is complete, or not there. The first one of a run that replaces another is written in "MODEL%%new", which
 * then changes places with the model's directory. Nothing is deleted before the new checkpoint is on disk.
 */
#pragma once

#include "daemon/io/store/place.h"

struct store_job;

int files_save(const struct files_place *place, struct store_job *job);
