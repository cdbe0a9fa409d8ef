/*
 * Chooses the metadata of a summed file. See blend_metadata.h.
 */
#include "client/sums/blend_metadata.h"

#include <errno.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>

/* source: kohya's sd-scripts, and Stability AI's ModelSpec. kohya's other hashes are those of the base model. */
bool blend_metadata_is_hash(const char *key)
{
	return strcmp(key, "sshs_model_hash") == 0 || strcmp(key, "sshs_legacy_hash") == 0 ||
	       strncmp(key, "modelspec.hash_", strlen("modelspec.hash_")) == 0;
}

/* Whether the sum keeps an input's pair. Of emad's own it keeps those that still hold: the model, and what its user said about it. */
static bool pair_is_kept(const char *key, const struct safetensors_metadata *given, uint32_t given_count)
{
	static const char *const KEPT[] = {"emad.model", "emad.attributes", "emad.metadata"};

	for (uint32_t i = 0; i < given_count; i++) {
		if (strcmp(key, given[i].key) == 0)
			return false;
	}
	for (size_t i = 0; i < sizeof(KEPT) / sizeof(*KEPT); i++) {
		if (strcmp(key, KEPT[i]) == 0)
			return true;
	}
	return strncmp(key, "emad.", 5) != 0 && !blend_metadata_is_hash(key);
}

int blend_metadata_create(const struct safetensors *contents, const struct safetensors_metadata *given, uint32_t given_count,
                          struct safetensors_metadata **ret_metadata, uint32_t *ret_count)
{
	struct safetensors_metadata *metadata = calloc((size_t)contents->metadata_count + given_count + 1, sizeof(*metadata));
	uint32_t count = 0;

	if (!metadata)
		return -ENOMEM;
	for (uint32_t i = 0; i < contents->metadata_count; i++)
		if (pair_is_kept(contents->metadata[i].key, given, given_count))
			metadata[count++] = contents->metadata[i];
	for (uint32_t i = 0; i < given_count; i++)
		metadata[count++] = given[i];
	*ret_metadata = metadata;
	*ret_count = count;
	return 0;
}
