/*
 * Finds quantized weights in the files of a merge.
 *
 * A merge copies integers from the newest file but averages their scales, which gives meaningless weights. So quantized
 * weights are accepted only if they are equal in all files, as those of a frozen base model are.
 */
#pragma once

#include "client/sums/blend.h"

/* Returns 0 if all inputs have the same quantized weights or none, STATUS_EMANIFEST if they differ, or a read error. */
int merge_quantized_check(const struct blend *blend, struct reason *reason);
