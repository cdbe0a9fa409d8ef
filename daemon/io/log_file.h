/*
 * The log of a daemon that a client has started: standard error, redirected to emad.log in the runtime directory.
 */
#pragma once

#include <limits.h>
#include <stdbool.h>

/* Finds the file to which standard error is redirected, by a client or anybody else. False: it is not a file. */
bool log_file_find(char ret_path[PATH_MAX]);

/* Finds out whether standard error is emad.log. If it is not, log_file_renew does nothing. */
void log_file_init(const char *runtime_dir);

/* Renames a log of more than 4 MiB to emad.log.1, and begins a new one then, or if the file was removed. */
void log_file_renew(void);
