/*
 * A safetensors header with the model's own names (own_names.h), to put in front of the data of an image.
 */
#pragma once

#include <stdint.h>

#include "proto/wire/status.h"

struct own_header {
	uint8_t *bytes; /* owned; NULL: the stored header has these names */
	uint64_t byte_count, stored_byte_count;
};

/* header: the whole header of an image or a file of file_bytes. Fails as safetensors_parse does. */
int own_header_create(const uint8_t *header, uint64_t header_bytes, uint64_t file_bytes, struct own_header *ret_header,
		      struct reason *reason);
