/*
 * Compares two sets of tensors: which are in both, which in one alone, and how far those in both are apart.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emactl/tensors/model_or_file.h"
#include "client/emactl/tensors/numbers.h"
#include "client/emactl/terminal/progress.h"

/* A tensor of a, of b, or of both. */
struct pair {
	const struct safetensors_entry *a, *b; /* borrowed from the operands; NULL: the operand does not have the tensor */
	bool is_comparable;                    /* both have it, in the same shape */
	struct difference difference;          /* known if is_comparable */
};

struct comparison {
	struct model_or_file a, b;
	uint32_t pair_count;
	struct pair *pairs; /* owned; after comparison_run the most distant first, those that cannot be compared last */
	uint32_t compared_count, differing_count; /* tensors */
	uint32_t only_a_count, only_b_count, reshaped_count;
	struct difference total; /* counts all elements; its sums are of the floating-point ones */
};

/* Finds the pairs of two operands that are open. -ENOMEM. */
int comparison_pair(struct comparison *comparison);

/* Reads both operands, and compares the pairs. STATUS_EREVOKED, STATUS_ECORRUPT, -ENOMEM, -errno. */
int comparison_run(struct comparison *comparison, struct progress *progress, struct reason *reason);

/* Frees the comparison, and closes the operands. */
void comparison_finish(struct comparison *comparison);

/* Whether there is any difference. */
bool comparison_differs(const struct comparison *comparison);

/* Prints the differences for people, of at most `top` tensors. 0 or -ENOMEM. */
int comparison_print(const struct comparison *comparison, uint64_t top, bool is_colour);

/* The differences for programs, of at most `top` tensors. */
json_t *comparison_answer(const struct comparison *comparison, uint64_t top);
