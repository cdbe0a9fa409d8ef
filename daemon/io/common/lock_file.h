/*
 * A file with the pid of a daemon, which keeps it locked until it ends in whatever way.
 */
#pragma once

#include <stdbool.h>
#include <sys/types.h>

#include "daemon/core/config/config.h"
#include "proto/wire/status.h"

struct lock_file {
	char path[CONFIG_PATH_BYTES_MAX + 32];
	const char *directory;     /* borrowed */
	const char *what, *option; /* what messages call the directory, and the option that selects it */
	mode_t mode;
	bool is_shared; /* several daemons may hold the lock, and the file stays when they end */
};

/* Sets the directory and the path. -ENAMETOOLONG. */
int lock_file_init(struct lock_file *file, const char *directory, const char *name);

/* Creates and locks the file. -EEXIST: another daemon has it; -errno. Both come with a message. */
int lock_file_take(const struct lock_file *file, int *ret_fd, struct reason *reason);

/* Whether the open file is still the one at the path. */
bool lock_file_is_current(const struct lock_file *file, int fd);

/* Removes the file, closes *fd and sets it to -1. */
void lock_file_drop(const struct lock_file *file, int *fd);
