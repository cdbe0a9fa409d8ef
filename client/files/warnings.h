/*
 * Warnings about a result, for the caller to show: the library does not log.
 */
#pragma once

struct warnings {
	char text[2048]; /* one on each line, without a newline at the end */
};

/* Leaves out a warning that is there already, or for which there is no room. warnings may be NULL. */
void warnings_add(struct warnings *warnings, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* Adds each line of a text. */
void warnings_add_all(struct warnings *warnings, const char *lines);
