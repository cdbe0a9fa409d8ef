/*
 * Merges checkpoints that are directories, as Hugging Face's libraries save them, into a directory like the newest.
 */
#pragma once

#include "client/emad.h"

/*
 * As emad_merge, with directories as paths and as output, where there must be nothing or an empty directory. The output
 * appears whole or not at all. The directories must have the same tensors, in whichever of their files. That is checked
 * also if output is NULL. options and ret_sum must not be NULL. With an output, the options' context is a struct
 * file_progress.
 */
int folder_merge(const char *const *paths, size_t path_count, const char *output,
		 const struct emad_merge_options *options, struct emad_sum **ret_sum);
