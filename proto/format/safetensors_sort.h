/*
 * Sorts and checks the tensors and metadata of a header. safetensors.c calls this when it has read all of them.
 */
#pragma once

#include "proto/format/safetensors.h"

/*
 * Sorts entries and metadata, makes the index by name, and makes the entries' offsets count from the start of the file. Of several
 * tensors or metadata of one name it keeps the last. STATUS_ECORRUPT with a sentence: tensors overlap; or, unless this is an excerpt,
 * bytes between or behind the tensors belong to none. -ENOMEM.
 */
int safetensors_sort(struct safetensors *safetensors, bool is_excerpt, struct reason *reason);

/* Makes the index by name anew. Of several tensors of one name it keeps the last. -ENOMEM. */
int safetensors_sort_names(struct safetensors *safetensors);
