/*
 * Reads the headers of safetensors files. Who gets a result can rely on it: everything in the header was checked.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/tensor/dtype.h"
#include "proto/wire/limits.h"
#include "proto/wire/status.h"

enum {
	SAFETENSORS_SIZE_BYTES = 8,
	SAFETENSORS_HEADER_BYTES_MAX = 100000000, /* source: safetensors/src/tensor.rs, MAX_HEADER_SIZE */
};

/* A value of file_bytes: the file comes through a pipe, and ends with its last tensor. */
#define SAFETENSORS_BYTES_UNKNOWN UINT64_MAX

struct safetensors_entry {
	char *name; /* owned */
	enum dtype dtype;
	const char *foreign; /* NULL, or the name of a dtype that averages never have; `dtype` then says as what its bytes are read */
	uint32_t dimension_count;
	uint64_t extents[DIMENSION_COUNT_MAX];
	uint64_t offset; /* bytes from the start of the file */
	uint64_t bytes;
};

/* A pair of texts in the header. A NUL in them is written as C0 80, see json_read_text_copy. */
struct safetensors_metadata {
	const char *key;
	const char *value;
};

struct safetensors {
	uint64_t data_offset;
	uint64_t file_bytes;
	uint32_t entry_count;
	uint32_t stored_count; /* of a parsed file: how many entries are not further names */
	struct safetensors_entry *entries; /* owned; by offset, and behind them tied weights under further names (safetensors_tied.h) */
	uint32_t metadata_count;
	struct safetensors_metadata *metadata; /* owned, as are its texts; sorted by key */
	uint32_t *by_name;                     /* owned; indices of entries sorted by name */
};

/*
 * Parses the header of a file of file_bytes. bytes: the file's beginning, of which header_available bytes are there; they must hold
 * the whole header (safetensors_header_bytes says its size). STATUS_ECORRUPT with a sentence: the header is larger than the file or
 * 100 MB, or is no safetensors, or has unknown dtypes; a tensor's size overflows or does not match its shape; between or behind the
 * tensors are bytes of none, or tensors overlap. -ENOMEM.
 */
int safetensors_parse(const uint8_t *bytes, uint64_t header_available, uint64_t file_bytes,
                      struct safetensors **ret_safetensors, struct reason *reason);

/* As safetensors_parse, but takes tensors of all dtypes that the format has (`foreign`). */
int safetensors_parse_any(const uint8_t *bytes, uint64_t header_available, uint64_t file_bytes,
                          struct safetensors **ret_safetensors, struct reason *reason);

/*
 * As safetensors_parse, for an excerpt of a header: it lacks some of the tensors, and its first eight bytes still say the size of the
 * whole header.
 */
int safetensors_parse_excerpt(const uint8_t *excerpt, uint64_t excerpt_bytes, uint64_t file_bytes,
                              struct safetensors **ret_safetensors, struct reason *reason);

void safetensors_destroy(struct safetensors *safetensors);

/* The name that the format has for the tensor's dtype. */
const char *safetensors_dtype_name(const struct safetensors_entry *entry);

/* How many elements the tensor has. */
uint64_t safetensors_element_count(const struct safetensors_entry *entry);

/*
 * Learns from a file's first eight bytes how long its header is, these eight included. STATUS_ECORRUPT: that is more than file_bytes
 * or 100 MB.
 */
int safetensors_header_bytes(const uint8_t first[8], uint64_t file_bytes, uint64_t *ret_bytes, struct reason *reason);

/* Removes the entries that are not chosen. The others keep their order. */
void safetensors_keep(struct safetensors *safetensors, const bool *chosen);

/* Finds a tensor by its name. NULL: there is none. */
const struct safetensors_entry *safetensors_find(const struct safetensors *safetensors, const char *name);

/* The value that the metadata have for a key. NULL: they do not have it. */
const char *safetensors_metadata_get(const struct safetensors *safetensors, const char *key);

/* The same for a whole number, such as "emad.step". 0: they do not have it. */
uint64_t safetensors_metadata_number(const struct safetensors *safetensors, const char *key);
