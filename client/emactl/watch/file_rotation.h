/*
 * The files or folders of `emactl watch`: their names, and which of them stay.
 *
 *     run42%net.ema.00000000000000012000.safetensors     MODEL.PROFILE.STEP, '/' is '%'; folders have no suffix
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "proto/wire/limits.h"
#include "proto/wire/status.h"

enum { ROTATION_NAME_BYTES = MODEL_NAME_BYTES_MAX + PROFILE_NAME_BYTES_MAX + 64 };

/* The suffix of a version's file; that of a folder is "". */
extern const char FILE_ROTATION_SUFFIX[];

/* The name of a version's file or folder; step NULL: of one whose step is not known yet. */
void file_rotation_name(const char *model, const char *profile, const uint64_t *step, const char *suffix,
                        char name[ROTATION_NAME_BYTES]);

/*
 * Removes the oldest versions (by step) of a profile from a directory, until at most `count` are left. Looks only at names with
 * this suffix, and never removes the one called `kept`. -errno with a sentence.
 */
int file_rotation_trim(const char *directory, const char *model, const char *profile, const char *suffix, uint64_t count,
                       const char *kept, struct reason *reason);
