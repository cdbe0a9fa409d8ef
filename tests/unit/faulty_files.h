/*
 * System calls of the files thread that fail when a test says so, and else reach a real disk.
 */
#pragma once

#include <semaphore.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stddef.h>

#include "daemon/io/store/place.h"

enum { FAULTY_FILES_KILLED = 77 }; /* exit status */

extern const struct files_calls faulty_files;

/*
 * Every call counts down, and the one that gets to zero fails. Where a thread makes them, this is guarded by the handing over
 * of orders: it looks at it only while it has one.
 */
struct file_fault {
	int countdown; /* 0: none fails */
	int error;
	const char *only;       /* NULL, or the name of the calls that count */
	const char *failed_at;  /* the name of the one that did */
	bool kills;             /* the process ends in the place of the call */
	size_t chunk_bytes_max; /* of a read or a write; 0: any */
	int fsync_count;
	int fsync_failed; /* which one */
	atomic_int write_count;
	int hold; /* a write posts `held`, and waits for `released` */
	sem_t held, released;
};

extern struct file_fault fault;
