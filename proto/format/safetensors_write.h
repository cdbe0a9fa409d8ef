/*
 * Writes the header of a safetensors file, whole or piece by piece: the tensors first, `__metadata__` last.
 *
 * A writer without a text only counts bytes. Callers write everything twice by the same calls, first to count, then into memory of
 * that size. So the two can't differ.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/format/safetensors.h"

/* What the header says of a tensor. begin and end count bytes from the start of the data. */
struct safetensors_row {
	const char *name, *dtype; /* dtype: the format's name for it */
	const uint64_t *extents;  /* NULL: the tensor has one dimension, and each element one byte */
	uint32_t dimension_count;
	uint64_t begin, end;
};

/* What a header says. */
struct safetensors_header {
	const struct safetensors_row *rows;
	uint32_t row_count;
	const struct safetensors_metadata *metadata;
	uint32_t metadata_count;
};

/* How many bytes the header needs, its size in front included. */
uint64_t safetensors_header_need(const struct safetensors_header *header);

/* Writes the header into new memory of room_bytes, and fills that up with spaces. room_bytes: at least what it needs. -ENOMEM. */
int safetensors_header_create(const struct safetensors_header *header, uint64_t room_bytes, uint8_t **ret_bytes);

struct safetensors_writer {
	char *text; /* borrowed; NULL: only count */
	size_t used;
};

/* Writes what the header says of a tensor, and the "{" or comma in front of it. Arguments as in struct safetensors_row. */
void safetensors_write_tensor(struct safetensors_writer *writer, const char *name, const char *dtype,
                              const uint64_t *extents, uint32_t dimension_count, uint64_t begin, uint64_t end);

/* Write the metadata: the beginning, then each pair of UTF-8 strings, then the end, which ends the header as well. */
void safetensors_write_metadata_begin(struct safetensors_writer *writer);
void safetensors_write_metadata_pair(struct safetensors_writer *writer, bool is_first, const char *key,
                                     const char *value, size_t value_bytes);
void safetensors_write_metadata_end(struct safetensors_writer *writer);

/* Writes the eight bytes in front of the JSON, which say its size. */
void safetensors_write_size(uint8_t first[8], uint64_t json_bytes);
