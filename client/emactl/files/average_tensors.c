/*
 * Finds an average's tensors by the names and dtypes that the folder has. See average_tensors.h.
 */
#include "client/emactl/files/average_tensors.h"

#include "proto/tensor/convert.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { NAME_BYTES = 2 * TENSOR_NAME_BYTES_MAX + 2 };

static bool ends_with(const char *name, const char *end)
{
	const size_t bytes = strlen(name), end_bytes = strlen(end);

	return bytes > end_bytes && name[bytes - end_bytes - 1] == '.' && strcmp(name + bytes - end_bytes, end) == 0;
}

/* Finds the prefix that the average's names have and the folder's lack, because a training may have wrapped the model. */
static void prefix_find(const struct safetensors *average, const char *name, const char **ret_prefix, int *ret_bytes)
{
	*ret_prefix = "";
	*ret_bytes = 0;
	for (uint32_t i = 0; i < average->entry_count && !safetensors_find(average, name); i++) {
		const char *other = average->entries[i].name;

		if (!ends_with(other, name))
			continue;
		*ret_prefix = other;
		*ret_bytes = (int)(strlen(other) - strlen(name));
		return;
	}
}

/* Finds a tensor of the average; *ret_entry is NULL if there is none. name: with the prefix. */
static int tensor_find(const struct safetensors *average, const char *name, const char *saved,
                       const struct weights_folder *folder, struct adapter *adapter, const struct safetensors_entry **ret_entry,
                       struct reason *reason)
{
	int code = 0;

	*ret_entry = safetensors_find(average, name);
	if (*ret_entry)
		return 0;
	if (!adapter->name.bytes)
		code = adapter_find(average, saved, folder->path, adapter, reason);
	if (!code && adapter->name.bytes)
		*ret_entry = adapter_tensor(adapter, average, saved);
	return code;
}

static bool is_same_shape(const struct safetensors_entry *a, const struct safetensors_entry *b)
{
	return a->dimension_count == b->dimension_count &&
	       memcmp(a->extents, b->extents, a->dimension_count * sizeof(a->extents[0])) == 0;
}

static int tensor_check(const struct average_tensor *tensor, const struct weights_folder *folder, struct reason *reason)
{
	const struct safetensors_entry *from = tensor->from, *as = tensor->as;
	const int name_bytes = sentence_name_bytes(as->name);

	if (as->foreign || (from->dtype != as->dtype && !(dtype_is_float(from->dtype) && dtype_is_float(as->dtype))))
		return reason_set(reason, STATUS_EARGUMENT,
		                  "tensor '%.*s' is of dtype %s in %s, and of %s in the average: name a folder whose weights are not "
		                  "quantized",
		                  name_bytes, as->name, safetensors_dtype_name(as), input_file_name(folder->path),
		                  dtype_name(from->dtype));
	if (!is_same_shape(from, as))
		return reason_set(reason, STATUS_EARGUMENT, "tensor '%.*s' has the shape %s in %s, and %s in the average", name_bytes,
		                  as->name, sentence_shape(as->extents, as->dimension_count).text, input_file_name(folder->path),
		                  sentence_shape(from->extents, from->dimension_count).text);
	return 0;
}

/* Whether a tensor is another name of one that the folder gets. */
static bool is_tied(const struct average_tensors *tensors, const struct safetensors_entry *entry, const uint8_t *image)
{
	for (uint32_t i = 0; i < tensors->count; i++) {
		const struct safetensors_entry *other = tensors->tensors[i].from;

		if (other->dtype == entry->dtype && is_same_shape(other, entry) &&
		    memcmp(image + other->offset, image + entry->offset, entry->bytes) == 0)
			return true;
	}
	return false;
}

static int left_out_find(struct average_tensors *tensors, const struct safetensors *average, const uint8_t *image)
{
	bool *is_used = calloc((size_t)average->entry_count + 1, sizeof(*is_used));

	if (!is_used)
		return -ENOMEM;
	for (uint32_t i = 0; i < tensors->count; i++)
		is_used[tensors->tensors[i].from - average->entries] = true;
	for (uint32_t i = 0; i < average->entry_count; i++) {
		if (is_used[i] || is_tied(tensors, &average->entries[i], image))
			continue;
		if (tensors->left_out_count++ == 0)
			tensors->left_out = average->entries[i].name;
	}
	free(is_used);
	return 0;
}

static int part_match(struct average_tensors *tensors, const struct safetensors *average, const struct weights_folder *folder,
                      const struct safetensors *part, struct reason *reason)
{
	const char *prefix;
	int prefix_bytes, code = 0;

	prefix_find(average, folder->parts[0].contents->entry_count ? folder->parts[0].contents->entries[0].name : "", &prefix,
	            &prefix_bytes);
	for (uint32_t i = 0; i < part->entry_count && !code; i++) {
		struct average_tensor *tensor = &tensors->tensors[tensors->count++];
		char name[NAME_BYTES];

		tensor->as = &part->entries[i];
		tensor->element_count = safetensors_element_count(tensor->as);
		snprintf(name, sizeof(name), "%.*s%s", prefix_bytes, prefix, tensor->as->name);
		code = tensor_find(average, name, tensor->as->name, folder, &tensors->adapter, &tensor->from, reason);
		if (!code)
			code = tensor->from ? tensor_check(tensor, folder, reason)
			                    : reason_set(reason, STATUS_EARGUMENT,
			                                 "%s has a tensor '%.*s', which the average lacks: name a folder of the same model",
			                                 input_file_name(folder->path), sentence_name_bytes(name), name);
	}
	return code;
}

int average_tensors_match(const struct safetensors *average, const uint8_t *image, const struct weights_folder *folder,
                          struct average_tensors *ret_tensors, struct reason *reason)
{
	struct average_tensors tensors = {0};
	size_t count = 1;
	int code = 0;

	for (uint32_t i = 0; i < folder->part_count; i++)
		count += folder->parts[i].contents->entry_count;
	tensors.tensors = calloc(count, sizeof(*tensors.tensors));
	if (!tensors.tensors)
		return -ENOMEM;
	for (uint32_t i = 0; i < folder->part_count && !code; i++)
		code = part_match(&tensors, average, folder, folder->parts[i].contents, reason);
	if (!code && !tensors.adapter.name.bytes)
		code = left_out_find(&tensors, average, image);
	if (code)
		average_tensors_free(&tensors);
	*ret_tensors = tensors;
	return code;
}

void average_tensors_free(struct average_tensors *tensors)
{
	free(tensors->tensors);
	*tensors = (struct average_tensors){0};
}

uint64_t average_tensor_read(const struct average_tensor *tensor, const uint8_t *image, uint64_t first, uint64_t count,
                             void *elements)
{
	const enum dtype from = tensor->from->dtype;

	return convert_elements(from, image + tensor->from->offset + first * dtype_bytes(from), tensor->as->dtype, elements, count);
}
