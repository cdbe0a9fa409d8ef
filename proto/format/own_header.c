/*
 * Parses a header, renames its tensors and writes it again. See own_header.h.
 */
#include "proto/format/own_header.h"

#include "proto/format/image.h"
#include "proto/format/json_text.h"
#include "proto/format/own_names.h"
#include "proto/format/safetensors_write.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* Returns the attributes as a text to free, with own names in emad.tied. NULL: there is no memory. */
static char *attributes_rename(const struct safetensors *contents, const json_t *names)
{
	json_t *attributes = NULL, *tied = json_object(), *known;
	int code = json_text_parse_optional(safetensors_metadata_get(contents, "emad.attributes"), &attributes);
	const char *alias;
	char *text;

	json_object_foreach(json_object_get(attributes, "emad.tied"), alias, known) if (json_is_string(known)) code |=
		json_object_set_new(tied, own_name_of(names, alias).text,
				    json_string(own_name_of(names, json_string_value(known)).text));
	if (json_object_size(tied) > 0)
		code |= json_object_set(attributes, "emad.tied", tied);
	text = code ? NULL : json_text(attributes);
	json_decref(tied);
	json_decref(attributes);
	return text;
}

/* Replaces the texts that `contents` owns. */
static int contents_rename(struct safetensors *contents, const json_t *names)
{
	for (uint32_t i = 0; i < contents->entry_count; i++) {
		char *own = strdup(own_name_of(names, contents->entries[i].name).text);

		if (!own)
			return -ENOMEM;
		free(contents->entries[i].name);
		contents->entries[i].name = own;
	}
	for (uint32_t i = 0; i < contents->metadata_count; i++) {
		char *attributes;

		if (strcmp(contents->metadata[i].key, "emad.attributes") != 0)
			continue;
		attributes = attributes_rename(contents, names);
		if (!attributes)
			return -ENOMEM;
		free((void *)(uintptr_t)contents->metadata[i].value);
		contents->metadata[i].value = attributes;
	}
	return 0;
}

static int header_write(const struct safetensors *contents, struct own_header *own)
{
	struct safetensors_row *rows = calloc((size_t)contents->entry_count + 1, sizeof(*rows));
	struct safetensors_header header = {rows, 0, contents->metadata, contents->metadata_count};
	uint64_t end = 0;
	int code;

	if (!rows)
		return -ENOMEM;
	for (uint32_t i = 0; i < contents->entry_count; i++) {
		const struct safetensors_entry *entry = &contents->entries[i];

		if (entry->offset != contents->data_offset + end)
			continue; /* It is a further name of a tied weight. */
		rows[header.row_count++] = (struct safetensors_row){
			.name = entry->name,
			.dtype = safetensors_dtype_name(entry),
			.extents = entry->extents,
			.dimension_count = entry->dimension_count,
			.begin = end,
			.end = end + entry->bytes,
		};
		end += entry->bytes;
	}
	own->byte_count =
		(safetensors_header_need(&header) + IMAGE_PAGE_BYTES - 1) / IMAGE_PAGE_BYTES * IMAGE_PAGE_BYTES;
	own->stored_byte_count = contents->data_offset;
	code = safetensors_header_create(&header, own->byte_count, &own->bytes);
	free(rows);
	return code;
}

int own_header_create(const uint8_t *header, uint64_t header_bytes, uint64_t file_bytes, struct own_header *ret_header,
		      struct reason *reason)
{
	struct safetensors *contents = NULL;
	struct own_header own = {0};
	json_t *names = NULL;
	int code = 0;

	if (memmem(header, header_bytes, "emad.names", strlen("emad.names")))
		code = safetensors_parse(header, header_bytes, file_bytes, &contents, reason);
	if (contents)
		names = own_names_read(contents);
	if (names)
		code = contents_rename(contents, names);
	if (names && !code)
		code = header_write(contents, &own);
	if (!code)
		*ret_header = own;
	json_decref(names);
	safetensors_destroy(contents);
	return code;
}
