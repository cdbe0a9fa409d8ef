/*
 * Chooses the EMA lengths that a search evaluates: a grid that is even in the logarithm, then bisection around the best. Pure.
 *
 * Metrics are noisy and often have plateaus, so this fits no curve and needs only to know which trial is the best.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emad.h"

enum { TRIAL_COUNT_MIN = 3, TRIAL_COUNT_MAX = 100 };

struct tune_search {
	double std_min, std_max;
	uint32_t budget; /* TRIAL_COUNT_MIN to TRIAL_COUNT_MAX */
	bool is_lower_better;
	uint32_t count;
	struct emad_trial trials[TRIAL_COUNT_MAX]; /* ordered by std */
};

/*
 * The length to evaluate next. It depends only on the trials so far, not on their order. 0: the budget is spent, or no
 * length is left that could be told from those that were evaluated.
 */
double tune_search_next(const struct tune_search *search);

/* Ignores a trial whose length is known, and any beyond TRIAL_COUNT_MAX. */
void tune_search_add(struct tune_search *search, const struct emad_trial *trial);

/* The trial with the best value; of equally good ones the middle one. NULL: none has a finite value. */
const struct emad_trial *tune_search_best(const struct tune_search *search);

/* The nearest trial with a finite value. side: -1 for a shorter one, 1 for a longer one. NULL: there is none. */
const struct emad_trial *tune_search_neighbour(const struct tune_search *search, const struct emad_trial *trial, int side);

/* Whether a second evaluation of a trial has about its stored value. */
bool tune_search_confirms(const struct tune_search *search, double stored, double value);

/* The constant decay per step whose weights have the same standard deviation over the steps as this length has at that step. */
double tune_search_decay(double std, uint64_t step);
