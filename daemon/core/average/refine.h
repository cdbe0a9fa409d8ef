/*
 * Seeds an average in its own precision through stages that only have room for the weights' dtype.
 *
 * The client seeds the rounded values first. Each further push replaces as many bytes of every value as a weight has, so a float32
 * average of bfloat16 weights takes two more. From the least significant byte upwards, every version in between is near the result.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/tensor/dtype.h"

/* Which bytes of the values a push holds. */
struct refinement {
	uint8_t bytes;  /* of a whole value: 4 for float32, 8 for float64; 0: the push is no refinement */
	uint8_t offset; /* of the first byte, counted from the least significant */
};

/* Whether the push holds bits for a tensor with these dtypes of weights and average. */
bool refine_applies(struct refinement refinement, enum dtype pushed, enum dtype average);

/* Writes `count` values of the old average to `target`, each with the pushed bits in place of its own. Requires refine_applies. */
void refine(struct refinement refinement, enum dtype pushed, const uint8_t *bits, enum dtype average, const uint8_t *old,
            uint8_t *target, size_t count);
