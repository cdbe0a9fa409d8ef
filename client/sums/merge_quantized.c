/*
 * Recognizes quantized weights by their names and dtypes, and compares their bytes. See merge_quantized.h.
 */
#include "client/sums/merge_quantized.h"

#include "client/files/input_file.h"
#include "proto/util/name.h"
#include "proto/util/sentence.h"

#include <stdio.h>
#include <string.h>

enum { PIECE_BYTES = 16 * 1024, SCALE_NAME_BYTES = 1024 };

struct opened {
	struct input_file file;
	struct safetensors *contents; /* owned */
};

static bool has_scale(const struct safetensors *contents, const char *weight, const char *suffix)
{
	char name[SCALE_NAME_BYTES];

	snprintf(name, sizeof(name), "%s%s", weight, suffix);
	return safetensors_find(contents, name) != NULL;
}

/* Matches "qweight" of GPTQ and AWQ, "weight_packed" of compressed-tensors, and an integer or scaled FP8 "weight". */
static bool is_quantized(const struct safetensors *contents, const struct safetensors_entry *entry)
{
	if (!name_ends(entry->name, "weight") && !name_ends(entry->name, "weight_packed"))
		return false;
	if (!dtype_is_float(entry->dtype))
		return entry->dtype != DTYPE_BOOL && entry->dimension_count > 1;
	return dtype_bytes(entry->dtype) == 1 &&
	       (has_scale(contents, entry->name, "_scale") || has_scale(contents, entry->name, "_scale_inv"));
}

static int tensor_compare(struct opened *newest, const struct safetensors_entry *entry, struct opened *other,
			  struct reason *reason)
{
	const struct safetensors_entry *found = safetensors_find(other->contents, entry->name);
	uint8_t ours[PIECE_BYTES], theirs[PIECE_BYTES];
	int code = 0;

	/* A missing tensor or a different shape is reported later, by blend_write. */
	if (!found || found->bytes != entry->bytes)
		return 0;
	for (uint64_t done = 0; done < entry->bytes && !code; done += PIECE_BYTES) {
		const size_t count = entry->bytes - done < PIECE_BYTES ? entry->bytes - done : PIECE_BYTES;

		code = input_file_read(&newest->file, entry->offset + done, ours, count, reason);
		if (!code)
			code = input_file_read(&other->file, found->offset + done, theirs, count, reason);
		if (!code && memcmp(ours, theirs, count) != 0)
			code = reason_set(
				reason, STATUS_EMANIFEST,
				"%s: tensor '%.*s' is quantized, so it cannot be averaged: merge the unquantized "
				"checkpoints, then quantize the result",
				input_file_name(other->file.path), sentence_name_bytes(entry->name), entry->name);
	}
	return code;
}

static void opened_close(struct opened *opened)
{
	safetensors_destroy(opened->contents);
	input_file_close(&opened->file);
}

static int file_compare(struct opened *newest, const char *path, struct reason *reason)
{
	struct opened other = {.file.fd = -1};
	int code = 0;

	for (uint32_t i = 0; i < newest->contents->entry_count && !code; i++) {
		const struct safetensors_entry *entry = &newest->contents->entries[i];

		if (!is_quantized(newest->contents, entry))
			continue;
		if (!other.contents)
			code = input_file_begin_reading(path, &other.file, &other.contents, reason);
		if (!code)
			code = tensor_compare(newest, entry, &other, reason);
	}
	opened_close(&other);
	return code;
}

int merge_quantized_check(const struct blend *blend, struct reason *reason)
{
	struct opened newest = {.file.fd = -1};
	int code = input_file_begin_reading(blend->inputs[blend->newest].path, &newest.file, &newest.contents, reason);

	for (uint32_t i = 0; i < blend->input_count && !code; i++) {
		if (i != blend->newest)
			code = file_compare(&newest, blend->inputs[i].path, reason);
	}
	opened_close(&newest);
	return code;
}
