/*
 * What the files of the join share. See join.h.
 */
#pragma once

#include "client/join/join.h"
#include "proto/format/safetensors_write.h"

/* These two structs have no padding, so that plans can be compared with memcmp. */
struct join_tensor {
	uint64_t offset, bytes; /* in the joined file, after its header */
	uint64_t element_bytes, dimension_count;
	uint64_t shape;                /* index into the numbers */
	uint64_t first_box, box_count; /* only those that are needed, in the order of the shards */
};

struct join_box {
	uint64_t shard;
	uint64_t offset, bytes; /* in the shard, after its header */
	uint64_t place;         /* index into the numbers: the box's offsets, and then its extents */
};

struct join {
	uint64_t reference_count;
	uint64_t data_bytes;
	struct join_tensor *tensors; /* owned, like the other arrays; by offset */
	struct join_box *boxes;
	uint64_t *numbers;
	uint64_t tensor_count, box_count, number_count, number_capacity;
};

/* A further name of tied weights. Both names are borrowed from a shard, and may be followed by a box. */
struct join_tie {
	const char *name, *own_name;
	size_t name_bytes, own_name_bytes;
};

struct join_header {
	const struct safetensors *first; /* the shard whose metadata are kept */
	const struct safetensors_row *rows;
	uint32_t row_count;
	const struct join_tie *ties;
	size_t tie_count;
	uint64_t data_bytes;
};

/* Writes the header of the joined file, and parses it. Fails as safetensors_parse does. */
int join_header_parse(const struct join_header *header, struct safetensors **ret_contents, struct reason *reason);
