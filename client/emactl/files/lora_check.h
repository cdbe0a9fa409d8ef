/*
 * A LoRA adapter changes its model by scale * B * A. The mean of several adapters' A and B is near the mean of these
 * changes only if they share the scale. The merge itself compares the values of A.
 */
#pragma once

#include <stddef.h>

#include "proto/wire/status.h"

/* STATUS_EMANIFEST if these are the directories or files of PEFT adapters with different scales. */
int lora_check(const char *const *paths, size_t count, struct reason *reason);
