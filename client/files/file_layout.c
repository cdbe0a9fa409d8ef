/*
 * Lays out a converted image: the tensors' order and places, and the header. See file_layout.h.
 */
#include "client/files/file_layout.h"

#include "proto/format/image.h"
#include "proto/format/own_names.h"
#include "proto/format/safetensors_write.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

static const char DTYPE_KEY[] = "emad.dtype";

static int tensor_compare(const void *left, const void *right)
{
	const struct file_layout_tensor *a = left, *b = right;
	uint64_t a_bytes = dtype_bytes(a->dtype), b_bytes = dtype_bytes(b->dtype);

	if (a_bytes != b_bytes)
		return a_bytes > b_bytes ? -1 : 1;
	if (a->dtype != b->dtype)
		return a->dtype < b->dtype ? -1 : 1;
	return (a->index > b->index) - (a->index < b->index);
}

static int tensors_order(struct file_layout *layout, const struct safetensors *image, enum dtype dtype, const bool *chosen,
                         struct reason *reason)
{
	uint64_t total = 0;

	for (uint32_t i = 0; i < image->entry_count; i++) {
		const struct safetensors_entry *entry = &image->entries[i];
		struct file_layout_tensor *tensor = &layout->tensors[layout->tensor_count];

		if (chosen && !chosen[i])
			continue;
		layout->tensor_count++;
		tensor->index = i;
		tensor->dtype = dtype != RUNS_AS_KEPT && dtype_is_float(entry->dtype) && !entry->foreign ? dtype : entry->dtype;
		tensor->element_count = entry->bytes / dtype_bytes(entry->dtype);
		if (__builtin_mul_overflow(tensor->element_count, dtype_bytes(tensor->dtype), &tensor->bytes) ||
		    __builtin_add_overflow(total, tensor->bytes, &total) || total > INT64_MAX / 2)
			return reason_set(reason, STATUS_ELIMIT,
			                  "the file would be too large: tensor '%.*s' as %s takes it over the limit "
			                  "of %" PRId64 " bytes",
			                  sentence_name_bytes(entry->name), entry->name, dtype_name(tensor->dtype),
			                  INT64_MAX / 2);
	}
	layout->file_bytes = total;
	qsort(layout->tensors, layout->tensor_count, sizeof(*layout->tensors), tensor_compare);
	return 0;
}

static int header_prepare(struct file_layout *layout, const struct safetensors *image, enum dtype dtype,
                          const struct safetensors_metadata *metadata, uint32_t metadata_count, struct reason *reason)
{
	struct safetensors_row *rows = calloc((size_t)layout->tensor_count + 1, sizeof(*rows));
	const struct safetensors_header header = {
		.rows = rows, .row_count = layout->tensor_count, .metadata = metadata, .metadata_count = metadata_count};
	uint64_t at = 0, bytes;
	int code;

	if (!rows)
		return -ENOMEM;
	for (uint32_t i = 0; i < layout->tensor_count; i++) {
		const struct file_layout_tensor *tensor = &layout->tensors[i];
		const struct safetensors_entry *entry = &image->entries[tensor->index];

		rows[i] = (struct safetensors_row){
			.name = entry->name, .dtype = entry->foreign ? entry->foreign : dtype_name(tensor->dtype), .extents = entry->extents,
			.dimension_count = entry->dimension_count, .begin = at, .end = at + tensor->bytes};
		at += tensor->bytes;
	}
	bytes = safetensors_header_need(&header);
	bytes = (bytes + IMAGE_PAGE_BYTES - 1) / IMAGE_PAGE_BYTES * IMAGE_PAGE_BYTES;
	if (bytes - SAFETENSORS_SIZE_BYTES > SAFETENSORS_HEADER_BYTES_MAX)
		code = reason_set(reason, STATUS_ELIMIT,
		                  "the safetensors header is too large: %" PRIu64 " bytes%s%s, at most %d are "
		                  "allowed. Write fewer tensors into one file",
		                  bytes,
		                  dtype == RUNS_AS_KEPT ? "" : " as ", dtype == RUNS_AS_KEPT ? "" : dtype_name(dtype),
		                  SAFETENSORS_HEADER_BYTES_MAX);
	else
		code = safetensors_header_create(&header, bytes, &layout->header);
	free(rows);
	layout->header_bytes = bytes;
	layout->file_bytes += bytes;
	return code;
}

static int file_layout_create_with(const struct safetensors *image, enum dtype dtype, const bool *chosen,
                            const struct safetensors_metadata *metadata, uint32_t metadata_count, struct file_layout **ret_layout,
                            struct reason *reason)
{
	struct file_layout *layout = calloc(1, sizeof(*layout));
	int code = -ENOMEM;

	if (!layout)
		return -ENOMEM;
	layout->tensors = calloc((size_t)image->entry_count + 1, sizeof(*layout->tensors));
	if (layout->tensors)
		code = tensors_order(layout, image, dtype, chosen, reason);
	if (code == 0)
		code = header_prepare(layout, image, dtype, metadata, metadata_count, reason);
	if (code) {
		file_layout_destroy(layout);
		return code;
	}
	*ret_layout = layout;
	return 0;
}

int file_layout_create(const struct safetensors *image, enum dtype dtype, const bool *chosen, struct file_layout **ret_layout,
                       struct reason *reason)
{
	struct safetensors_metadata *metadata = calloc((size_t)image->metadata_count + 1, sizeof(*metadata));
	uint32_t count = 0;
	int code;

	if (!metadata)
		return -ENOMEM;
	if (dtype != RUNS_AS_KEPT)
		metadata[count++] = (struct safetensors_metadata){DTYPE_KEY, dtype_name(dtype)};
	for (uint32_t i = 0; i < image->metadata_count; i++)
		if (dtype == RUNS_AS_KEPT || strcmp(image->metadata[i].key, DTYPE_KEY) != 0)
			metadata[count++] = image->metadata[i];
	code = file_layout_create_with(image, dtype, chosen, metadata, count, ret_layout, reason);
	free(metadata);
	return code;
}

int file_layout_create_own(const struct safetensors *image, enum dtype dtype, const struct safetensors_metadata *metadata,
                           uint32_t metadata_count, struct file_layout **ret_layout, struct reason *reason)
{
	json_t *names = own_names_read(image), *texts = json_array();
	struct safetensors own = *image;
	int code;

	own.entries = calloc((size_t)image->entry_count + 1, sizeof(*own.entries));
	code = own.entries && texts ? 0 : -ENOMEM;
	for (uint32_t i = 0; i < image->entry_count && !code; i++) {
		own.entries[i] = image->entries[i];
		if (!names)
			continue;
		code = json_array_append_new(texts, json_string_nocheck(own_name_of(names, own.entries[i].name).text)) ? -ENOMEM : 0;
		own.entries[i].name = (char *)(uintptr_t)json_string_value(json_array_get(texts, i));
	}
	if (!code)
		code = metadata ? file_layout_create_with(&own, dtype, NULL, metadata, metadata_count, ret_layout, reason)
		                : file_layout_create(&own, dtype, NULL, ret_layout, reason);
	free(own.entries);
	json_decref(texts);
	json_decref(names);
	return code;
}

void file_layout_destroy(struct file_layout *layout)
{
	if (!layout)
		return;
	free(layout->tensors);
	free(layout->header);
	free(layout);
}
