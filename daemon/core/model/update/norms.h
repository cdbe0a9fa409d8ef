/*
 * The norm of each tensor in the latest snapshots. A DDP replica compares its own with them, to find out whether the
 * EMA is that of its weights too. The trainer may be many steps ahead of the replica by then.
 *
 * Loop thread only. A restart of the daemon loses them.
 */
#pragma once

#include <stdint.h>

struct tensor_result;

struct norms {
	uint32_t tensor_count;
	uint32_t capacity; /* in snapshots */
	uint64_t count;    /* of the snapshots since norms_clear: the newest is number (count - 1) % capacity */
	uint64_t *steps;   /* owned; one for each snapshot */
	float *values;     /* owned; tensor_count for each snapshot */
};

/* -ENOMEM; norms_finish is right then, too. */
int norms_init(struct norms *norms, uint32_t tensor_count);
void norms_finish(struct norms *norms);

/* Forgets all snapshots, because their steps may come again with other weights. */
void norms_clear(struct norms *norms);

/* results: one for each tensor. */
void norms_add(struct norms *norms, uint64_t step, const struct tensor_result *results);

/* Returns one norm for each tensor, NAN where the main profile did not average it; NULL: the step is not known. */
const float *norms_find(const struct norms *norms, uint64_t step);
