/*
 * The search for the best EMA length. See tune_search.h.
 */
#include "client/files/tune_search.h"

#include <math.h>
#include <string.h>

/* Three digits, so that the length in a report is exactly the one that was evaluated. */
static double rounded(double std)
{
	const double scale = pow(10, 2 - floor(log10(std)));

	return round(std * scale) / scale;
}

static bool is_tried(const struct tune_search *search, double std)
{
	for (uint32_t i = 0; i < search->count; i++)
		if (search->trials[i].std == std)
			return true;
	return false;
}

static double grid_next(const struct tune_search *search)
{
	const uint32_t last = search->budget < 6 ? 2 : search->budget / 2;

	/* From the middle outwards, where the best is most likely, in case the user stops early. */
	for (uint32_t i = 0; i <= last; i++) {
		const uint32_t index = i % 2 ? last / 2 + (i + 1) / 2 : last / 2 - i / 2;
		const double between = rounded(search->std_min * pow(search->std_max / search->std_min, (double)index / last));
		const double std = index == 0 ? search->std_min : index == last ? search->std_max : between;

		if (std >= search->std_min && std <= search->std_max && !is_tried(search, std))
			return std;
	}
	return 0;
}

/* Halves the widest gap between the best trial's neighbours. Failed trials say nothing about the metric, so they bound no interval. */
static double bisection_next(const struct tune_search *search)
{
	const struct emad_trial *best = tune_search_best(search), *first, *last;
	double widest = 0, next = 0;

	if (!best)
		return 0;
	first = tune_search_neighbour(search, best, -1);
	last = tune_search_neighbour(search, best, 1);
	for (const struct emad_trial *at = first ? first : search->trials; at < (last ? last : &search->trials[search->count - 1]); at++) {
		const double middle = rounded(sqrt(at[0].std * at[1].std));

		if (at[1].std / at[0].std > widest && middle > at[0].std && middle < at[1].std) {
			widest = at[1].std / at[0].std;
			next = middle;
		}
	}
	return next;
}

double tune_search_next(const struct tune_search *search)
{
	double std;

	if (search->count >= search->budget)
		return 0;
	std = grid_next(search);
	return std > 0 ? std : bisection_next(search);
}

void tune_search_add(struct tune_search *search, const struct emad_trial *trial)
{
	uint32_t i = 0;

	if (search->count == TRIAL_COUNT_MAX || is_tried(search, trial->std))
		return;
	while (i < search->count && search->trials[i].std < trial->std)
		i++;
	memmove(&search->trials[i + 1], &search->trials[i], (search->count++ - i) * sizeof(*trial));
	search->trials[i] = *trial;
}

const struct emad_trial *tune_search_best(const struct tune_search *search)
{
	const struct emad_trial *ties[TRIAL_COUNT_MAX];
	uint32_t tie_count = 0;

	for (const struct emad_trial *at = search->trials; at < search->trials + search->count; at++) {
		if (!isfinite(at->value))
			continue;
		if (tie_count > 0 && (search->is_lower_better ? at->value < ties[0]->value : at->value > ties[0]->value))
			tie_count = 0;
		if (tie_count == 0 || at->value == ties[0]->value)
			ties[tie_count++] = at;
	}
	return tie_count > 0 ? ties[tie_count / 2] : NULL;
}

const struct emad_trial *tune_search_neighbour(const struct tune_search *search, const struct emad_trial *trial, int side)
{
	for (long i = trial - search->trials + side; i >= 0 && i < (long)search->count; i += side)
		if (isfinite(search->trials[i].value))
			return &search->trials[i];
	return NULL;
}

/* A decay d weighs the steps geometrically, with a standard deviation of sqrt(d) / (1 - d). This solves that for d. */
double tune_search_decay(double std, uint64_t step)
{
	const double steps = std * (double)step, root = 2 * steps / (1 + sqrt(1 + 4 * steps * steps));

	return root * root;
}
