/*
 * The sum of weights: a short number by which a snapshot is recognized.
 *
 * Parameters count, and buffers do not, for the first forward pass changes them. Of each tensor some elements count, in groups
 * that lie evenly over it, all of a small one; the more tensors there are, the fewer of each. A step of an optimizer changes some of
 * them, and a sum costs next to nothing beside an update.
 *
 * An element counts as its bits times an odd factor, which is made of the tensor's name and of the element's place in it. So the
 * sums of several ranks add up, modulo 2^64, to that of the whole model, however it is divided among them. The same values in
 * another dtype have another sum.
 */
#pragma once

#include <stdint.h>

#include "proto/tensor/manifest.h"

enum {
	SUM_GROUP_ELEMENTS = 16, /* a cache line of floats */
	SUM_GROUP_COUNT = 1024,  /* groups of all tensors together, or one of each; a single tensor has less than twice its share */
	SUM_GROUP_COUNT_MAX = 8, /* a tensor's share */
	SUM_TERM_COUNT_MAX = 2 * SUM_GROUP_COUNT_MAX * SUM_GROUP_ELEMENTS,
};

/* The sum of one piece of a finished manifest. values: as in a stage, but they may begin at any byte. */
uint64_t weights_sum_piece(const struct manifest *manifest, uint32_t piece, const void *values);

/* Lists the elements of a tensor that count, and their factors. Returns how many they are. */
uint32_t weights_sum_terms(const struct manifest *manifest, uint32_t tensor, uint64_t *ret_indices, uint64_t *ret_factors);

/* Lists where a piece has elements that count, at most SUM_TERM_COUNT_MAX. Returns how many they are. */
uint32_t weights_sum_places(const struct manifest *manifest, uint32_t piece, uint64_t *ret_places);

/* The sum of all pieces in a stage. */
uint64_t weights_sum(const struct manifest *manifest, const uint8_t *stage);
