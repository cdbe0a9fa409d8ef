/*
 * The search for the best EMA length. See tune_search.h.
 */
#include "client/sums/tune_search.h"

#include <math.h>
#include <string.h>

/*
 * Lengths that are closer than this ratio give all but the same weights. Beside a best length at the edge of the range,
 * or between equal values, the answer is known already unless the gap is wide.
 */
static const double RATIO_MIN = 1.05, RATIO_MIN_SETTLED = 1.12;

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
	const double room = fmax(log(search->std_max / search->std_min) / log(RATIO_MIN), 1);
	const uint32_t last = (uint32_t)fmin(search->budget < 6 ? 2 : search->budget / 2, room);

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

/*
 * Whether a length between two trials could be told from both. The snapshots resolve lengths no better than their
 * error.
 */
static bool is_distinct(double std, const struct emad_trial *shorter, const struct emad_trial *longer, bool is_at_edge)
{
	const double ratio = is_at_edge || shorter->value == longer->value ? RATIO_MIN_SETTLED : RATIO_MIN;

	return fmin(std / shorter->std, longer->std / std) >= fmax(ratio, 1 + fmin(shorter->error, longer->error));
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

		if (at[1].std / at[0].std > widest && is_distinct(middle, &at[0], &at[1], !first || !last)) {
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

/*
 * Evaluations may be noisy, so a percent is tolerated. It is not if all trials lie closer together than that, as losses
 * of language models do: the difference would then decide the search.
 */
bool tune_search_confirms(const struct tune_search *search, double stored, double value)
{
	double lowest = stored, highest = stored, tolerance;

	for (uint32_t i = 0; i < search->count; i++) {
		lowest = fmin(lowest, search->trials[i].value);
		highest = fmax(highest, search->trials[i].value);
	}
	tolerance = 0.01 * fmax(fabs(stored), highest - lowest);
	if (search->count >= TRIAL_COUNT_MIN)
		tolerance = fmin(tolerance, fmax(highest - lowest, 1e-4 * fabs(stored)));
	return fabs(value - stored) <= tolerance;
}

/* A decay d weighs the steps geometrically, with a standard deviation of sqrt(d) / (1 - d). This solves that for d. */
double tune_search_decay(double std, uint64_t step)
{
	const double steps = std * (double)step, root = 2 * steps / (1 + sqrt(1 + 4 * steps * steps));

	return root * root;
}
