/*
 * JOB_SAVE. Nothing is deleted before the new checkpoint is on disk.
 */
#pragma once

#include "daemon/io/store/place.h"

struct store_job;

int files_save(const struct files_place *place, struct store_job *job);
