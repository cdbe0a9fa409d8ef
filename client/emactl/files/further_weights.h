/*
 * Merges the weights that checkpoints have beside their model's safetensors files: heads and adapters in
 * subdirectories, and files of torch.save. Each is merged with the files of the same path in the other checkpoints.
 */
#pragma once

#include <jansson.h>

#include "client/emactl/terminal/file_progress.h"
#include "client/sums/blend.h"

/*
 * Adds to the directory `merged` what it lacks of the weights in the newest of blend's inputs, which are directories.
 * STATUS_EMANIFEST: a checkpoint lacks a file, or it cannot be averaged. Otherwise the codes of emad_merge.
 */
int further_weights_merge(const struct blend *blend, const char *merged, struct file_progress *copying,
			  struct reason *reason);

/* Appends to a JSON array the weights of a checkpoint that are left out on purpose, because they are no part of it. */
void further_weights_omitted(const char *checkpoint, const char *merged, json_t *omitted);
