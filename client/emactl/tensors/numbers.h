/*
 * The arithmetic of `emactl diff` and `emactl get`: sums over the elements of tensors of any dtype, a chunk at a time.
 * Pure.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/tensor/dtype.h"

enum { NUMBERS_CHUNK_COUNT = 16384 }; /* elements at a time: 128 KiB of doubles, which stay in the cache */

/* Converts elements to doubles, exactly except for I64 beyond 2^53. bytes need not be aligned. */
void numbers_widen(enum dtype dtype, const uint8_t *bytes, size_t count, double *ret_values);

/* How far two tensors are from each other. The caller zeroes it at first. */
struct difference {
	uint64_t element_count;
	uint64_t differing_count;   /* elements that are not equal; NaN equals NaN here */
	uint64_t nonfinite_count;   /* differing elements of which one is NaN or infinite: no sum has them */
	double square_sum;          /* of a - b */
	double a_square_sum, b_square_sum, product_sum;
	double absolute_max;        /* of a - b */
};

/* Adds two runs with the same number of elements, at most NUMBERS_CHUNK_COUNT. The dtypes may differ. */
void difference_add(struct difference *difference, enum dtype a_dtype, const uint8_t *a, enum dtype b_dtype,
                    const uint8_t *b, size_t count);

/* Adds the sums of another tensor, for totals. */
void difference_merge(struct difference *difference, const struct difference *other);

/* The L2 norm of a - b. */
double difference_distance(const struct difference *difference);

/*
 * The L2 norm of a - b, divided by that of a: 0 for equal tensors; infinite if a is zero and b is not, or if one of them has a
 * NaN or an infinity that the other lacks.
 */
double difference_relative(const struct difference *difference);

/* The cosine of the angle between the tensors; 1 if both are zero, NaN if only one is. */
double difference_cosine(const struct difference *difference);

/* What the values of one tensor are like. The caller zeroes it at first. */
struct summary {
	uint64_t element_count;
	uint64_t nan_count;
	uint64_t infinite_count;
	uint64_t zero_count;
	uint64_t finite_count;
	double minimum, maximum; /* of the finite values, like all that follow; of no use if there are none */
	double mean;
	double deviation_squares; /* sum of (x - mean)^2 */
};

/* Adds a run of at most NUMBERS_CHUNK_COUNT elements. */
void summary_add(struct summary *summary, enum dtype dtype, const uint8_t *bytes, size_t count);

/* The standard deviation of the finite values, computed as NumPy does: divided by their count. */
double summary_deviation(const struct summary *summary);
