/*
 * Decides what a merge does with each tensor, by the names, dtypes and shapes in a checkpoint. emad_merge_inspect and
 * emad_merge_values give the same rules to callers that read other formats.
 */
#pragma once

#include <stdbool.h>

#include "client/emad.h"
#include "client/files/warnings.h"
#include "proto/format/safetensors.h"

/* Whether tensors of these dtypes, named as in safetensors, can be merged. */
bool merge_rules_dtypes_fit(const char *a, const char *b);

/*
 * As emad_merge_inspect, for a safetensors file. ret_rules has room for a rule for each entry, or is NULL. `warnings`
 * may be NULL.
 */
int merge_rules_inspect(const char *path, const struct safetensors *contents, enum emad_merge_rule *ret_rules,
			struct warnings *warnings, struct reason *reason);
