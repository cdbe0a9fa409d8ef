/*
 * One update: every profile of a model, from the old slot and the ranks' snapshots into the new slot, in one pass.
 *
 * The old slot may be of another geometry than the new one: the model has got other profiles or tensors meanwhile. What
 * both have goes on, converted where its type has changed; what is new starts from the snapshot.
 *
 * The loop thread fills in a `struct apply` and hands it to the workers; each calls apply_block for the blocks that it
 * takes, and touches nothing but the new slot's tensors and the results of its own runs. When all blocks are done the loop
 * thread adds the results up, always in the order of the plan, so that the sums do not depend on who did what.
 *
 * Where the decays themselves take long to work out, a pass for them comes before that over the weights.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/decays.h"
#include "daemon/core/average/kernel.h"
#include "daemon/core/average/plan.h"
#include "daemon/core/average/refine.h"
#include "daemon/core/common/list.h"
#include "proto/schedule/schedule.h"
#include "proto/util/portions.h"
#include "proto/wire/limits.h"

/* In place of a sum of squares: no profile averaged the tensor, and its values were not added up. */
#define SQUARES_UNKNOWN (-1.0)

/* What the pass found in one run. */
struct run_result {
	double value_squares; /* sum x^2; SQUARES_UNKNOWN */
	uint64_t nonfinite;   /* NaN or infinite values */
	uint64_t bad_element; /* the index in the tensor of the first such value */
	double bad_value;
	bool is_infinite;     /* see apply->infinite */
};

/* What the workers do with the blocks. */
enum apply_pass {
	PASS_WEIGHTS, /* average the weights */
	PASS_DECAYS,  /* work out parts of the decays, before PASS_WEIGHTS */
	PASS_COPY,    /* copy a slot that readers have into another one, without an update */
};

/* What one profile does in an update. */
enum apply_mode {
	APPLY_UPDATE, /* as the schedule says */
	APPLY_SEED,   /* the snapshot is the average itself */
	APPLY_REFINE, /* the snapshot holds further bits of the average that was just seeded */
	APPLY_HOLD,   /* everything stays: another profile is seeded */
};

struct apply_profile {
	enum apply_mode mode;
	enum schedule_form form;
	struct schedule_result actions[RULE_COUNT_MAX + 1]; /* by the group of a placement */
	struct schedule_result start; /* of tensors that have no old shadow: COPY or ZERO */
	bool is_first;                /* call 1: entries that keep the first value take it */
	double bias;                  /* of a corrected average */
	struct refinement refinement; /* APPLY_REFINE */
};

/*
 * An average that equals its frozen weights rests: updates leave it as it is, and do not write it into a slot that has it.
 * Only the values and the stage's note decide that, so a daemon that has lost this struct computes the same EMA.
 */
struct resting {
	struct resting_run {
		bool is_frozen;
		uint32_t slots; /* as bits: those in which the run's averages are known to equal its values */
	} *runs;                /* owned; by run */
	uint32_t old, target;   /* the bits of this update's slots; 0: there is none */
	uint64_t checksum;      /* of all ranks' frozen weights; 0: there are none */
	struct {
		uint64_t segment, fence;
	} slots[SLOT_COUNT_MAX]; /* as this update has found them */
};

struct apply {
	const struct plan *plan;           /* borrowed until the update is done */
	const struct kernel_set *kernels;
	const uint8_t *stages[WORLD_MAX];  /* by rank: the snapshot */
	const uint8_t *shadow;             /* the old slot; NULL at the start */
	const struct placement *sources;   /* where the old shadows lie in `shadow` */
	uint8_t *target;                   /* the new slot */
	struct decays decays;
	enum apply_pass pass;
	uint64_t copy_bytes;               /* PASS_COPY: from shadow to target */
	struct apply_profile profiles[PROFILE_COUNT_MAX];
	const bool *kept;                  /* by tensor; not NULL: a second pass gives these tensors their old shadow back */
	struct run_result *runs;           /* owned; by run */
	double *drifts;                    /* owned; [run * profile_count + profile] sum (x-s)^2 */
	/*
	 * Owned; by tensor: a buffer that has been infinite from its start, such as an attention mask. Averaging would make NaN
	 * of it, so it is copied, and no guard looks at it. It is not stored: a new plan finds such buffers in the old slot.
	 */
	bool *infinite;
	struct resting resting;
	void *owner;                       /* the model */

	/* For the workers alone. */
	struct portions blocks;
	TAILQ_ENTRY(apply) link; /* guarded by the workers' lock, like all that follow */
	uint32_t user_count;
	uint64_t served; /* how much the workers have moved for the model, in all its updates */
	bool queued;
};

/* Makes room for the results of a plan, so that updates allocate nothing. -ENOMEM. */
int apply_init(struct apply *apply, const struct plan *plan);
void apply_finish(struct apply *apply);

/* Prepares a PASS_COPY, which needs no plan. */
void apply_copy(struct apply *apply, const uint8_t *from, uint8_t *to, uint64_t bytes);

/* How many blocks the current pass has. */
uint32_t apply_block_count(const struct apply *apply);

/* Does one block. Any thread; blocks of one update may run at once. */
void apply_block(struct apply *apply, uint32_t block);

/* What one tensor's values and shadows did in the update. */
struct tensor_result {
	uint64_t nonfinite;
	uint64_t bad_element; /* the index in the tensor of one such value */
	double bad_value;
	double value_squares; /* SQUARES_UNKNOWN */
	double drift_squares[PROFILE_COUNT_MAX];
};

/* Adds up the runs of each tensor; results has one entry a tensor. Loop thread, after the last block. */
void apply_results(struct apply *apply, struct tensor_result *results);
