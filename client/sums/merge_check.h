/*
 * Finds what makes the mean of safetensors files differ from what the user expects: empty placeholders, spectral_norm,
 * and checkpoints that repeat one another. The Python package does the same for PyTorch's checkpoints.
 */
#pragma once

#include "client/stored/parts.h"

/*
 * Checks one file of the checkpoint that was last added to `parts`, and adds warnings there. If `is_sampled` is set, it
 * also hashes a few bytes of each tensor for merge_check_repeats. Returns 0, STATUS_EMANIFEST if the file has
 * placeholders instead of weights, or an error from reading it.
 */
int merge_check_file(struct parts *parts, const char *path, bool is_sampled, struct reason *reason);

/*
 * Warns about each sampled checkpoint that duplicates another, as "last" and "best" often do. The parts must already be
 * sorted and weighed.
 */
void merge_check_repeats(struct parts *parts);
