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

/* Opens the directory of --like, unless `path` is NULL. Returns 0, or prints an error and returns an exit status. */
int like_option_open(const struct emactl *emactl, const char *path,
		     int (*open)(const char *, struct weights_folder **, struct reason *),
		     struct weights_folder **ret_like);
