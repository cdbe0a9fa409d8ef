/*
 * A LoRA adapter changes its model by scale * B * A. The mean of several adapters' A and B is near the mean of these
 * changes only if they share the scale, and if A has started from the same values.
 */
#pragma once

#include <stddef.h>

#include "proto/wire/status.h"

/* STATUS_EMANIFEST if these directories have PEFT adapters whose factors cannot be averaged; or an error of reading. */
int lora_check(const char *const *directories, size_t count, struct reason *reason);
