/*
 * Names for files and directories that are not finished yet. A process that is killed cannot remove its own, so whoever
 * reserves the next name in that directory does.
 */
#pragma once

#include <limits.h>
#include <stdbool.h>

struct temporary {
	char path[PATH_MAX]; /* "": nothing is reserved */
	int lock;            /* owned; tells other processes that the name is in use; -1 if there is none */
};

/*
 * Reserves a hidden name in the directory that has `beside`, and creates nothing. is_only_writer: the caller has locked
 * `beside` against all hosts, so that what other hosts have left of it can go at once. -errno.
 */
int temporary_reserve(const char *beside, bool is_only_writer, struct temporary *ret_temporary);

/* Removes what has the name, and frees the name. It does nothing if none is reserved. */
void temporary_release(struct temporary *temporary);

bool temporary_is_name(const char *name);

/* For messages: the rest of a path behind a temporary directory, or else the whole path. */
const char *temporary_shown(const char *path);

/* Removes a file, or a directory with all that is in it. A signal handler may call this. 0 if there is none; -errno. */
int temporary_remove(const char *path);
