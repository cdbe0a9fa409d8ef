/*
 * The part of emad_merge that emactl shares to merge directories.
 */
#pragma once

#include "client/stored/parts.h"
#include "client/sums/blend.h"
#include "client/sums/merge_weights.h"

/* Where a merge goes. */
struct merge_output {
	const char *path; /* NULL: nothing is written */
	blend_writer *write;
};

/* Sorts and weighs at least one checkpoint, and has their sum written. Options, report and codes are those of
 * emad_merge. */
int merge_parts(struct parts *parts, struct merge_output output, const struct emad_merge_options *options,
		struct emad_sum **ret_sum, struct reason *reason);

/* As blend_write, by the rules of a merge. */
blend_writer merge_write;

/* Whether steps or numbers in the paths have decided the order of a merge, and not only the caller. */
bool merge_is_ordered(const struct emad_sum *sum);
