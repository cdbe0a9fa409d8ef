/*
 * Works out the state of a schedule that has made many calls already, for averages that were begun elsewhere.
 */
#include "proto/schedule/schedule.h"

#include "proto/schedule/schedule_weight.h"

#include <math.h>

/* 1 - a product whose logarithm is below this is 1. */
#define LOGARITHM_NEGLIGIBLE (-40.0)

/* 1 - the product of the first decays of a schedule whose decay, once it stops changing, changes no more. */
static double rest_after(const struct schedule *schedule, uint64_t updates, uint64_t step)
{
	const struct schedule_call last = {.n = updates, .step = step, .step_previous = step};
	const double last_decay = schedule_at(schedule, &last).decay;
	double logarithm = 0;

	for (uint64_t n = 1; n <= updates && logarithm >= LOGARITHM_NEGLIGIBLE; n++) {
		struct schedule_call call = {.n = n, .step = step, .step_previous = step};
		double decay = schedule_at(schedule, &call).decay;

		if (decay == last_decay)
			return -expm1(logarithm + log(decay) * (double)(updates - n + 1));
		logarithm += log(decay);
	}
	return -expm1(logarithm);
}

struct schedule_state schedule_resumed(const struct schedule *schedule, uint64_t updates, uint64_t step)
{
	struct schedule_state state = {.updates = 0};
	/* The schedule itself counts the updates before the start. */
	uint8_t done_key = schedule->kind->done_key;
	uint64_t done = done_key > 0 ? (uint64_t)schedule->values[done_key - 1] : 0;

	updates = updates > done ? updates - done : 0;
	state.updates = updates;
	if (__builtin_mul_overflow(updates, schedule->cadence, &state.calls) || state.calls > SCHEDULE_CALLS_MAX)
		state.calls = SCHEDULE_CALLS_MAX / schedule->cadence * schedule->cadence;
	/* If the average started as a copy, its start may still have some weight, but nothing depends on that. */
	if (updates > 0)
		state.decay_rest = schedule->kind->starts_at_zero ? rest_after(schedule, updates, step) : 1;
	return state;
}

struct schedule_state schedule_resumed_at(const struct schedule *schedule, uint64_t updates, double calls, uint64_t step)
{
	const double done = schedule_calls_done(schedule), since = fmin(fmax(calls - done, 0), SCHEDULE_TOTAL_MAX), whole = floor(since);
	const struct schedule_gap rest = {
		.call_count = 1, .step = step, .step_previous = step, .weight = since - whole, .stride = 1};
	struct schedule_state state;

	if (schedule_spans_weight(schedule)) {
		state = schedule_resumed(schedule, updates, step);
		state.calls = schedule_calls_of(since);
		return state;
	}
	state = schedule_resumed(schedule, (uint64_t)done + (uint64_t)whole / schedule->cadence, step);
	state.calls = (uint64_t)whole;
	if (rest.weight > 0)
		schedule_advance(schedule, &state, &rest);
	return state;
}
