/*
 * The weights with which checkpoints of a training without learning-rate decay are merged, as if the learning rate had decayed
 * over them.
 *
 * source: "WSM: Decay-Free Learning Rate Schedule via Checkpoint Merging for LLM Pre-training"
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

enum merge_shape {
	MERGE_LINEAR,     /* the learning rate falls as 1 - x over the window, which comes out as the mean */
	MERGE_MINUS_SQRT, /* the learning rate falls as 1 - sqrt(x): the older checkpoints weigh more */
	MERGE_UNIFORM,    /* the mean */
	MERGE_SHAPE_COUNT
};

/* "linear", "minus-sqrt", "uniform". */
const char *merge_shape_name(enum merge_shape shape);

/* Finds the shape of a name. False: there is none. */
bool merge_shape_parse(const char *name, enum merge_shape *ret_shape);

/* The weights of count >= 1 checkpoints, oldest first, that add up to 1 within rounding. */
void merge_coefficients(enum merge_shape shape, uint32_t count, double *ret_coefficients);

/* The shape "weights:3,1" gives the caller's own ratio. */
#define MERGE_RATIO_NAME "weights"
#define MERGE_RATIO_PREFIX MERGE_RATIO_NAME ":"

/* Returns the list of numbers in a shape such as "weights:3,1", or NULL for another shape or none. */
const char *merge_ratio_of(const char *shape);
