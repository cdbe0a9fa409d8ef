/*
 * A LoRA adapter changes its model by scale * B * A. The mean of several adapters' A and B is near the mean of these
 * changes only if they share the scale. The merge itself compares the values of A.
 */
#pragma once

#include <stddef.h>

#include "proto/format/safetensors.h"
#include "proto/wire/status.h"

/* STATUS_EMANIFEST if these directories or files have PEFT adapters with different scales, or of runs that recorded
 * none. */
int lora_check(const char *const *paths, size_t count, struct reason *reason);

/* STATUS_EARGUMENT if an EMA has recorded other scales than the adapter that --like names. */
int lora_check_base(const struct safetensors *average, const char *base, struct reason *reason);
