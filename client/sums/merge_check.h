/*
 * Finds what makes the mean of safetensors files differ from what the user expects: empty placeholders, spectral_norm,
 * and checkpoints that repeat one another. The Python package does the same for PyTorch's checkpoints.
 */
#pragma once

#include "client/stored/parts.h"

/*
 * Checks one file of the part that was added last, and adds to the warnings of `parts`. is_sampled: also adds a few
 * bytes of each tensor to the part's checksum. STATUS_EMANIFEST for placeholders, and the codes of input_file_header.
 */
int merge_check_file(struct parts *parts, const char *path, bool is_sampled, struct reason *reason);

/* Warns about each sampled part that repeats another, as "last" and "best" do. The parts must be sorted and weighed. */
void merge_check_repeats(struct parts *parts);
