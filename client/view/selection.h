/*
 * Chooses tensors of an image by their names, or by patterns as in the rules of a profile (profile.h).
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/format/safetensors.h"

/*
 * Says for each tensor whether one of the texts names or matches it, in *ret_chosen, which the caller frees. A text that is a
 * tensor's name stands for this tensor alone, even if it looks like a pattern. -ENOENT: a text stands for no tensor, and the sentence
 * says the nearest name; model: its name for that sentence. STATUS_EARGUMENT, -ENOMEM.
 */
int selection_create(const struct safetensors *tensors, const char *const *texts, size_t text_count, const char *model,
                     bool **ret_chosen, struct reason *reason);
