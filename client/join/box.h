/*
 * A box is a rectangular slice of a tensor that one node holds. It is stored as a tensor of its own, whose name says
 * where it belongs: "w[4:8,0:16 of 12,16]" is rows 4 to 7 of w, whose shape is [12, 16]. This module does no I/O.
 */
#pragma once

#include "proto/format/safetensors.h"

/* Offsets and extents count elements. Both are 0 in the dimensions that the tensor does not have. */
struct box {
	uint64_t offsets[DIMENSION_COUNT_MAX], extents[DIMENSION_COUNT_MAX];
};

/*
 * Reads the box and the whole tensor's shape from an entry's name. Returns the length of the name without the brackets.
 * If the name has no valid box, the entry counts as a whole tensor.
 */
size_t box_parse(const struct safetensors_entry *entry, struct box *ret_box, uint64_t ret_shape[DIMENSION_COUNT_MAX]);

/*
 * Marks in ret_is_needed which boxes are needed to cover a non-empty tensor, preferring earlier ones. Returns 0,
 * -ENOENT if the boxes leave a gap, -E2BIG if they overlap in too many ways, or -ENOMEM.
 */
int boxes_cover(const struct box *boxes, size_t box_count, const uint64_t *shape, uint32_t dimension_count,
		bool *ret_is_needed);
