/*
 * A box is the part of a tensor that one node has. It is stored as a tensor of its own, whose name says where it
 * belongs: "w[4:8,0:16 of 12,16]" is rows 4 to 7 of w, whose shape is [12, 16]. Pure.
 */
#pragma once

#include "proto/format/safetensors.h"

/* In elements. Dimensions beyond the tensor's are 0. */
struct box {
	uint64_t offsets[DIMENSION_COUNT_MAX], extents[DIMENSION_COUNT_MAX];
};

/*
 * Finds an entry's box, and the shape of the whole tensor. Returns the bytes of that tensor's name, with which the
 * entry's begins. An entry whose name has no valid box is a whole tensor.
 */
size_t box_parse(const struct safetensors_entry *entry, struct box *ret_box, uint64_t ret_shape[DIMENSION_COUNT_MAX]);

/*
 * Finds out which boxes are needed to cover a tensor that has elements. Earlier boxes are preferred. -ENOENT: they
 * leave a gap. -E2BIG: they overlap in too many ways. -ENOMEM.
 */
int boxes_cover(const struct box *boxes, size_t box_count, const uint64_t *shape, uint32_t dimension_count,
		bool *ret_is_needed);
