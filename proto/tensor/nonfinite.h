/*
 * NaN and infinity among the elements of a tensor, which may lie at any byte. Integers are neither, and F8_E4M3 has no infinity.
 */
#pragma once

#include <stdint.h>

#include "proto/tensor/dtype.h"

struct nonfinite {
	uint64_t nan_count, infinite_count;
};

/* Adds what there is among so many elements. */
void nonfinite_add(struct nonfinite *found, enum dtype dtype, const void *elements, uint64_t count);

/* How many are NaN or infinite. */
uint64_t nonfinite_count(enum dtype dtype, const void *elements, uint64_t count);

/* The index of the first one that is NaN or infinite, or count. */
uint64_t nonfinite_find(enum dtype dtype, const void *elements, uint64_t count);
