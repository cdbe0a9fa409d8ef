/*
 * Merges checkpoints that are directories, as Hugging Face's libraries save them, into a directory like the newest.
 */
#pragma once

#include "client/emactl/terminal/answer.h"
#include "client/emad.h"

/*
 * As emad_merge, with directories as paths and as output, where there must be nothing or an empty directory. The output
 * appears whole or not at all. The directories must have the same tensors, in whichever of their files. That is checked
 * also if output is NULL. options and ret_sum must not be NULL.
 */
int folder_merge(const char *const *paths, size_t path_count, const char *output,
		 const struct emad_merge_options *options, struct emad_sum **ret_sum);

/*
 * Appends the paths of the files in or below a checkpoint that may hold weights, and were not averaged, to two arrays.
 * omitted: the merged directory does not have them. copied: it has them unchanged, as it has the states of objects that
 * are registered with Accelerate. The training's state does not count.
 */
void folder_merge_unmerged(const char *checkpoint, const char *merged, json_t *omitted, json_t *copied);
