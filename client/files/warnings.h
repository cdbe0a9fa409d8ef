/*
 * Collects warnings about a result for the caller to show, because the library does not log.
 */
#pragma once

struct warnings {
	char text[2048]; /* Each line is one warning. The last has no newline. */
};

/* Adds a warning, unless it is already there or does not fit. Does nothing if `warnings` is NULL. */
void warnings_add(struct warnings *warnings, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Adds each line of `lines` as a warning. */
void warnings_add_all(struct warnings *warnings, const char *lines);
