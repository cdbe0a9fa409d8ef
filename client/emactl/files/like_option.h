/*
 * The options --like and --skip, which several commands share.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/files/weights_folder.h"

#define LIKE_OPTION_SKIP                                                                                               \
	{                                                                                                              \
		"skip", 0, "PATTERN", "with --like: leave out these tensors of the EMA, such as 'head.*'; repeatable", \
			.is_pattern = true                                                                             \
	}

/* Opens the base of --like, unless `path` is NULL. Returns 0, or prints an error and returns an exit status. */
int like_option_open(const struct emactl *emactl, const char *path, struct weights_folder **ret_like);

/* Prints the note of an export, which may have several lines or none. */
void like_option_notes(const struct emactl *emactl, const char *notes);

bool like_option_is_directory(const struct weights_folder *like);

/* The ending for the name of a result, such as ".pt", by which tools tell the format; "" for a directory. like may be
 * NULL. */
const char *like_option_ending(const struct weights_folder *like);
