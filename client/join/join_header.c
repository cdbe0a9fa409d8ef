/*
 * Writes the header of a joined file as if one daemon had held the whole model: the attributes say nothing about nodes,
 * and the names of tied weights have no boxes.
 */
#include "client/join/join_inner.h"

#include "client/files/json_slice.h"
#include "client/files/text_stream.h"
#include "proto/format/image.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char ATTRIBUTES_KEY[] = "emad.attributes";

static void name_write(FILE *text, const char *name, size_t name_bytes)
{
	fputc('"', text);
	for (size_t i = 0; i < name_bytes; i++) {
		if (name[i] == '"' || name[i] == '\\')
			fputc('\\', text);
		fputc(name[i], text);
	}
	fputc('"', text);
}

static void attributes_write(const struct join_header *header, FILE *text)
{
	struct json_slice rest = json_slice_of(safetensors_metadata_get(header->first, ATTRIBUTES_KEY)), key, value;
	const char *comma = "";

	fputc('{', text);
	while (json_slice_next_member(&rest, &key, &value)) {
		if (json_slice_is(key, "\"emad.nodes\"") || json_slice_is(key, "\"emad.tied\""))
			continue;
		fprintf(text, "%s%.*s:%.*s", comma, (int)key.bytes, key.text, (int)value.bytes, value.text);
		comma = ",";
	}
	if (header->tie_count > 0)
		fprintf(text, "%s\"emad.tied\":{", comma);
	for (size_t i = 0; i < header->tie_count; i++) {
		name_write(text, header->ties[i].name, header->ties[i].name_bytes);
		fputc(':', text);
		name_write(text, header->ties[i].own_name, header->ties[i].own_name_bytes);
		fputc(i + 1 < header->tie_count ? ',' : '}', text);
	}
	fputc('}', text);
}

/* Returns the joined file's attributes as JSON, which the caller frees, or NULL if memory runs out. */
static char *attributes_format(const struct join_header *header)
{
	struct text_stream stream;
	char *text;

	if (text_stream_open(&stream) != 0)
		return NULL;
	attributes_write(header, stream.file);
	return text_stream_close(&stream, &text) == 0 ? text : NULL;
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
