/*
 * Declares the plan that join.c, join_header.c and join_read.c share. See join.h.
 */
#pragma once

#include "client/join/join.h"
#include "proto/format/safetensors_write.h"

/* join_tensor and join_box must have no padding, because plans are compared with memcmp. */
struct join_tensor {
	uint64_t offset, bytes; /* the tensor's range in the joined file, after the header */
	uint64_t element_bytes, dimension_count;
	uint64_t shape;                /* the index of the tensor's shape in join.numbers */
	uint64_t first_box, box_count; /* the tensor's range of join.boxes, in the order of the shards */
};

struct join_box {
	uint64_t shard;
	uint64_t offset, bytes; /* the box's range in the shard, after the header */
	uint64_t place;         /* the index in join.numbers of the box's offsets, which its extents follow */
};

struct join {
	uint64_t reference_count;
	uint64_t data_bytes;
	struct join_tensor *tensors; /* The join owns its three arrays. The tensors are sorted by offset. */
	struct join_box *boxes;
	uint64_t *numbers;
	uint64_t tensor_count, box_count, number_count, number_capacity;
};

/*
 * Records that `name` is an alias of the tied tensor `own_name`. Both names are borrowed from a shard, and their
 * lengths exclude the box that may follow.
 */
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
