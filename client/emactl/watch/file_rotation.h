/*
 * The files or directories that one `emactl watch` has written: their names, and which of them stay. Other commands may
 * write into the same directory, so it replaces nothing, and deletes only its own.
 *
 *     run42%net.ema.00000000000000012000.safetensors     MODEL.PROFILE.STEP, '/' is '%'; directories have no suffix
 *     run42%net.ema.00000000000000012000-2.safetensors   if that name was taken
 */
#pragma once

#include <jansson.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct file_rotation {
	const char *directory; /* borrowed, like the next member */
	const char *ending;    /* of the names */
	bool has_directories;
	uint64_t keep;   /* how many stay for each profile; 0: all */
	json_t *written; /* owned, like the next member; an array of paths for each profile, oldest first */
	json_t *loaded;  /* for each profile the directory whose command has succeeded last */
};

void file_rotation_finish(struct file_rotation *rotation);

/* Renames what was written at `path`, and stores its new path there. It is removed on failure: -errno with a sentence. */
int file_rotation_add(struct file_rotation *rotation, const char *model, const char *profile, uint64_t step,
                      char path[PATH_MAX], struct reason *reason);

/*
 * Removes a profile's oldest versions. succeeded: the path whose command has just succeeded, or NULL. The last such
 * directory always stays, because an inference engine may read it again. -errno with a sentence.
 */
int file_rotation_trim(struct file_rotation *rotation, const char *profile, const char *succeeded, struct reason *reason);
