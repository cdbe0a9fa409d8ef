/*
 * Computes a piece of a merged tensor from the same piece of each checkpoint, whoever reads the files.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "client/emad.h"
#include "proto/tensor/dtype.h"
#include "proto/wire/status.h"

/* The sums are added in blocks of so few elements that they stay in the first cache. */
enum { MEAN_BLOCK_ELEMENTS = 2048 };

struct mean_term {
	const char *path;
	enum dtype dtype;
	double weight; /* 0: the term is read only if it is the newest, and the piece is copied */
};

struct mean {
	enum emad_merge_rule rule;
	const struct mean_term *terms;
	size_t term_count;
	size_t newest; /* the index of the term that is copied */
	size_t element_count;
	enum dtype dtype; /* of the result */
	bool is_lora_a;   /* the piece is of one tensor for which mean_is_lora_a is true */
	emad_merge_reader *read;
	/* Names the tensor that has an element, for errors. A piece may span several small tensors. */
	const char *(*name)(void *context, size_t element);
	void *context;
	double *sums; /* scratch space: element_count, rounded up to MEAN_BLOCK_ELEMENTS */
};

/*
 * Whether a tensor is the factor A of a LoRA adapter, which changes its model by B * A. The means of several adapters'
 * factors give about the mean of these changes only if A has started from the same values.
 */
bool mean_is_lora_a(const char *name);

/*
 * Floating-point values are added in float64, and rounded once. STATUS_ECORRUPT: a NaN or infinity that the terms do
 * not share. STATUS_ELIMIT: a mean that the dtype cannot hold. STATUS_EMANIFEST: quantized values differ, or LoRA
 * factors are unrelated. Or what `read` returned.
 */
int mean_compute(const struct mean *mean, void *result, struct reason *reason);
