/*
 * The metadata of a summed file.
 */
#pragma once

#include <stdint.h>

#include "proto/format/safetensors.h"

/*
 * Joins the given pairs with those of contents that still hold: the model, the attributes, the user's metadata, and whatever is
 * not emad's. Where both have a key, the given pair counts. The caller frees *ret_metadata; its texts are borrowed from contents
 * and given. -ENOMEM.
 */
int blend_metadata_create(const struct safetensors *contents, const struct safetensors_metadata *given, uint32_t given_count,
                          struct safetensors_metadata **ret_metadata, uint32_t *ret_count);

/* Whether a key has a hash of the file's weights, which other weights outdate. */
bool blend_metadata_is_hash(const char *key);
