/*
 * Finds quantized weights in the files of a merge. Integers are copied from the newest file and their scales are
 * averaged, which gives weights that mean nothing. That is right only for a frozen base, which all files share.
 */
#pragma once

#include "client/sums/blend.h"

/* STATUS_EMANIFEST with a sentence if quantized weights differ between the inputs. Also the codes of input_file.h. */
int merge_quantized_check(const struct blend *blend, struct reason *reason);
