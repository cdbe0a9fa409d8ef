/*
 * JOB_OPEN: opens a file of a checkpoint for a reader. It changes nothing on disk, also if the checkpoint is damaged.
 */
#pragma once

#include <pthread.h>

#include "daemon/core/store/job.h"
#include "daemon/io/store/place.h"

enum { FILES_CHECKED_COUNT = 16 };

/* The files whose checksums were verified last. Readers open a version several times in a row, and it is read once. */
struct files_checked {
	pthread_mutex_t lock; /* guards the rest */
	uint32_t next;
	struct checked_file {
		struct stat facts;
		uint64_t checksum;
		uint64_t wall_us;
	} files[FILES_CHECKED_COUNT];
};

int files_checkpoint_open(const struct files_place *place, struct store_job *job);

/* JOB_FETCH. -ENODATA: the file has become shorter. */
int files_fetch(const struct files_place *place, struct store_job *job);
