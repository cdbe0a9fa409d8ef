/*
 * Writes a safetensors header. See safetensors_write.h; safetensors.c says where the format comes from.
 */
#include "proto/format/safetensors_write.h"

#include <assert.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

static void write_bytes(struct safetensors_writer *writer, const char *bytes, size_t count)
{
	if (writer->text)
		memcpy(writer->text + writer->used, bytes, count);
	writer->used += count;
}

static void write_literal(struct safetensors_writer *writer, const char *literal)
{
	write_bytes(writer, literal, strlen(literal));
}

static void write_number(struct safetensors_writer *writer, uint64_t number)
{
	char digits[24];
	size_t at = sizeof(digits);

	do {
		digits[--at] = (char)('0' + number % 10);
		number /= 10;
	} while (number > 0);
	write_bytes(writer, digits + at, sizeof(digits) - at);
}

/* Writes UTF-8 as a JSON string, and escapes only what JSON demands. C0 80 stands for NUL, see json_read_text_copy. */
static void write_string(struct safetensors_writer *writer, const char *text, size_t bytes)
{
	static const char hex[] = "0123456789abcdef";
	size_t plain = 0;

	write_bytes(writer, "\"", 1);
	for (size_t i = 0; i < bytes; i++) {
		unsigned char c = (unsigned char)text[i];
		const bool is_nul = c == 0xc0 && i + 1 < bytes && (unsigned char)text[i + 1] == 0x80;

		if (c >= ' ' && c != '"' && c != '\\' && !is_nul)
			continue;
		write_bytes(writer, text + plain, i - plain);
		i += is_nul;
		c = is_nul ? 0 : c;
		plain = i + 1;
		if (c < ' ')
			write_bytes(writer, (const char[]){'\\', 'u', '0', '0', hex[c >> 4], hex[c & 15]}, 6);
		else
			write_bytes(writer, (const char[]){'\\', (char)c}, 2);
	}
	write_bytes(writer, text + plain, bytes - plain);
	write_bytes(writer, "\"", 1);
}

/* Writes "{" in front of the header's first member, and a comma in front of all others. */
static void write_separator(struct safetensors_writer *writer)
{
	write_literal(writer, writer->used == 0 ? "{" : ",");
}

void safetensors_write_tensor(struct safetensors_writer *writer, const char *name, const char *dtype,
                              const uint64_t *extents, uint32_t dimension_count, uint64_t begin, uint64_t end)
{
	write_separator(writer);
	write_string(writer, name, strlen(name));
	write_literal(writer, ":{\"dtype\":\"");
	write_literal(writer, dtype);
	write_literal(writer, "\",\"shape\":[");
	for (uint32_t d = 0; d < dimension_count; d++) {
		if (d > 0)
			write_literal(writer, ",");
		write_number(writer, extents[d]);
	}
	write_literal(writer, "],\"data_offsets\":[");
	write_number(writer, begin);
	write_literal(writer, ",");
	write_number(writer, end);
	write_literal(writer, "]}");
}

void safetensors_write_metadata_begin(struct safetensors_writer *writer)
{
	write_separator(writer);
	write_literal(writer, "\"__metadata__\":{");
}

void safetensors_write_metadata_pair(struct safetensors_writer *writer, bool is_first, const char *key,
                                     const char *value, size_t value_bytes)
{
	if (!is_first)
		write_literal(writer, ",");
	write_string(writer, key, strlen(key));
	write_literal(writer, ":");
	write_string(writer, value, value_bytes);
}

void safetensors_write_metadata_end(struct safetensors_writer *writer)
{
	write_literal(writer, "}}");
}

void safetensors_write_size(uint8_t first[8], uint64_t json_bytes)
{
	for (unsigned i = 0; i < 8; i++)
		first[i] = (uint8_t)(json_bytes >> 8 * i);
}

static size_t header_write(const struct safetensors_header *header, char *text)
{
	struct safetensors_writer writer = {.text = text};

	for (uint32_t i = 0; i < header->row_count; i++) {
		const struct safetensors_row *row = &header->rows[i];
		const uint64_t bytes = row->end - row->begin;

		safetensors_write_tensor(&writer, row->name, row->dtype, row->extents ? row->extents : &bytes,
		                         row->extents ? row->dimension_count : 1, row->begin, row->end);
	}
	safetensors_write_metadata_begin(&writer);
	for (uint32_t i = 0; i < header->metadata_count; i++)
		safetensors_write_metadata_pair(&writer, i == 0, header->metadata[i].key, header->metadata[i].value,
		                                strlen(header->metadata[i].value));
	safetensors_write_metadata_end(&writer);
	return writer.used;
}

uint64_t safetensors_header_need(const struct safetensors_header *header)
{
	return SAFETENSORS_SIZE_BYTES + header_write(header, NULL);
}

int safetensors_header_create(const struct safetensors_header *header, uint64_t room_bytes, uint8_t **ret_bytes)
{
	uint8_t *bytes = malloc(room_bytes);
	size_t used;

	if (!bytes)
		return -ENOMEM;
	safetensors_write_size(bytes, room_bytes - SAFETENSORS_SIZE_BYTES);
	used = SAFETENSORS_SIZE_BYTES + header_write(header, (char *)bytes + SAFETENSORS_SIZE_BYTES);
	assert(used <= room_bytes);
	memset(bytes + used, ' ', room_bytes - used);
	*ret_bytes = bytes;
	return 0;
}
