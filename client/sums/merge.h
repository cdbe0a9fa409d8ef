/*
 * Exposes the steps of emad_merge that emactl also needs to merge directories.
 */
#pragma once

#include "client/stored/parts.h"
#include "client/sums/blend.h"

/* The shape "weights:3,1" gives the caller's own ratio. */
#define MERGE_RATIO_NAME "weights"
#define MERGE_RATIO_PREFIX MERGE_RATIO_NAME ":"

/* Says where the result of a merge is written, and by which function. */
struct merge_output {
	const char *path; /* If this is NULL, nothing is written. */
	blend_writer *write;
};

/*
 * Sorts and weighs the checkpoints in `parts`, which must not be empty, and writes their weighted mean with
 * output.write. The options, the report and the errors are those of emad_merge.
 */
int merge_parts(struct parts *parts, struct merge_output output, const struct emad_merge_options *options,
		struct emad_sum **ret_sum, struct reason *reason);

/* Works like blend_write, but returns STATUS_EMANIFEST if the inputs have quantized weights that differ. */
blend_writer merge_write;

/* Returns whether the paths differ only in numbers, so that none is an alias such as "last". */
bool merge_is_series(const char *const *paths, size_t path_count);

/* Returns whether the order of a merge follows from steps or numbered paths, rather than from the arguments alone. */
bool merge_is_ordered(const struct emad_sum *sum);
