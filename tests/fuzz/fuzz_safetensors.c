/*
 * The safetensors reader. The input is the beginning of a file; how much data lies behind the header is taken from the
 * last byte. What is accepted must tile the data and be found by name.
 */
#include "proto/format/safetensors.h"

#include "tests/fuzz/target.h"

#include <string.h>

/* The same bytes as an excerpt: tensors may be missing, but those that are there lie in the file. */
static void excerpt_check(const uint8_t *data, size_t available, uint64_t file_bytes)
{
	struct safetensors *excerpt;

	if (safetensors_parse_excerpt(data, available, file_bytes, &excerpt, NULL) != 0)
		return;
	for (uint32_t i = 0; i < excerpt->entry_count; i++) {
		const struct safetensors_entry *entry = &excerpt->entries[i];

		require(safetensors_find(excerpt, entry->name) == entry);
		require(entry->offset >= excerpt->data_offset && entry->offset <= file_bytes);
		require(entry->bytes <= file_bytes - entry->offset);
	}
	safetensors_destroy(excerpt);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
	uint64_t file_bytes = size > 0 ? size - 1 + data[size - 1] : 0, at;
	size_t available = size > 0 ? size - 1 : 0;
	struct safetensors *safetensors;
	struct reason reason;

	excerpt_check(data, available, file_bytes);
	if (safetensors_parse(data, available, file_bytes, &safetensors, &reason) != 0)
		return 0;
	at = safetensors->data_offset;
	for (uint32_t i = 0; i < safetensors->entry_count; i++) {
		const struct safetensors_entry *entry = &safetensors->entries[i];

		require(safetensors_find(safetensors, entry->name) == entry);
		/* Behind all data there are only further names for tensors that were there. */
		if (at == file_bytes && entry->offset != at)
			continue;
		require(entry->offset == at);
		at += entry->bytes;
	}
	require(at == file_bytes);
	for (uint32_t i = 0; i < safetensors->metadata_count; i++)
		require(safetensors_metadata_get(safetensors, safetensors->metadata[i].key) ==
		       safetensors->metadata[i].value);
	safetensors_destroy(safetensors);
	return 0;
}
