/*
 * Writes the header of a joined file as if one daemon had held the whole model: the attributes say nothing about nodes,
 * and the names of tied weights have no boxes.
 */
#include "client/join/join_inner.h"

#include "proto/format/image.h"
#include "proto/format/json_text.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char ATTRIBUTES_KEY[] = "emad.attributes";

/* Returns the value of the attribute emad.tied, or NULL if memory runs out. */
static json_t *ties_of(const struct join_header *header)
{
	json_t *ties = json_object();

	for (size_t i = 0; i < header->tie_count; i++) {
		char name[TENSOR_NAME_BYTES_MAX + 1];

		(void)snprintf(name, sizeof(name), "%.*s", (int)header->ties[i].name_bytes, header->ties[i].name);
		if (json_object_set_new(ties, name,
					json_stringn(header->ties[i].own_name, header->ties[i].own_name_bytes))) {
			json_decref(ties);
			return NULL;
		}
	}
	return ties;
}

/* Returns the joined file's attributes as JSON, which the caller frees, or NULL if memory runs out. */
static char *attributes_format(const struct join_header *header)
{
	json_t *attributes;
	char *text = NULL;

	if (json_text_parse_optional(safetensors_metadata_get(header->first, ATTRIBUTES_KEY), &attributes) != 0)
		return NULL;
	if (!json_is_object(attributes)) {
		json_decref(attributes);
		attributes = json_object();
	}
	(void)json_object_del(attributes, "emad.nodes");
	(void)json_object_del(attributes, "emad.tied");
	if (header->tie_count == 0 || json_object_set_new(attributes, "emad.tied", ties_of(header)) == 0)
		text = json_text(attributes);
	json_decref(attributes);
	return text;
}

int join_header_parse(const struct join_header *header, struct safetensors **ret_contents, struct reason *reason)
{
	const struct safetensors *first = header->first;
	struct safetensors_metadata *metadata = calloc((size_t)first->metadata_count + 1, sizeof(*metadata));
	struct safetensors_header written = {
		.rows = header->rows, .row_count = header->row_count, .metadata = metadata};
	char *attributes = attributes_format(header);
	uint8_t *bytes = NULL;
	uint64_t header_bytes;
	int code = -ENOMEM;

	if (metadata && attributes) {
		for (uint32_t i = 0; i < first->metadata_count; i++)
			if (strcmp(first->metadata[i].key, ATTRIBUTES_KEY) != 0)
				metadata[written.metadata_count++] = first->metadata[i];
		metadata[written.metadata_count++] = (struct safetensors_metadata){ATTRIBUTES_KEY, attributes};
		header_bytes = (safetensors_header_need(&written) / IMAGE_PAGE_BYTES + 1) * IMAGE_PAGE_BYTES;
		code = safetensors_header_create(&written, header_bytes, &bytes);
	}
	if (code == 0)
		code = safetensors_parse(bytes, header_bytes, header_bytes + header->data_bytes, ret_contents, reason);
	free(bytes);
	free(attributes);
	free(metadata);
	return code;
}
