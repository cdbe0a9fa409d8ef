/*
 * Works out how many calls of a schedule a weight stands for. See schedule_weight.h.
 *
 * The calls lie on a line, call n from n-1 to n, and a snapshot of weight w covers the next stretch of length w. If a schedule
 * has a formula for any stretch, as a mean has, that gives the decay. Else each call on the stretch counts by the part that is
 * covered.
 */
#include "proto/schedule/schedule_weight.h"

#include <math.h>
#include <string.h>

/* Set in `calls` of a state if the other bits are a float64. */
#define CALLS_ARE_REAL (UINT64_C(1) << 63)

/* A sum of rounded weights misses the whole number that it should be by less than this part of the latest weight. */
#define ROUNDING 1e-12

double schedule_calls_total(uint64_t calls)
{
	const uint64_t bits = calls & ~CALLS_ARE_REAL;
	double total = (double)calls;

	if (calls & CALLS_ARE_REAL)
		memcpy(&total, &bits, sizeof total);
	return total < SCHEDULE_TOTAL_MAX ? total : SCHEDULE_TOTAL_MAX; /* NaN as well */
}

uint64_t schedule_calls_of(double total)
{
	uint64_t bits;

	memcpy(&bits, &total, sizeof bits);
	return bits | CALLS_ARE_REAL;
}

static double whole_near(double total, double weight)
{
	const double whole = nearbyint(total);

	return fabs(total - whole) <= weight * ROUNDING ? whole : total;
}

bool schedule_spans_weight(const struct schedule *schedule)
{
	const struct schedule_kind *kind = schedule->kind;

	return kind->spans_steps || (kind->spans_weight && schedule->cadence == 1 && schedule->values[kind->every_key - 1] == 1);
}

/* One call takes the whole weight, by the schedule's formula for a stretch. */
static void stretch_weigh(struct schedule_calls *calls, const struct schedule_gap *gap)
{
	const bool in_steps = calls->schedule.kind->spans_steps;
	double before = schedule_calls_total(calls->before.calls), weight = gap->weight;

	/* Before the first weight, the steps say how far the average has come. Its first call has no other before it. */
	if (in_steps && !(calls->before.calls & CALLS_ARE_REAL))
		before = calls->before.calls > 0 ? (double)gap->step_previous : 0;
	if (in_steps && weight > 0)
		weight *= (double)gap->stride;
	else if (in_steps)
		weight = gap->step > gap->step_previous ? (double)(gap->step - gap->step_previous) : 0;
	else if (weight == 0)
		weight = (double)gap->call_count;
	/* Calls that did nothing, because of an earlier setting, are not in the mean. */
	if (!in_steps && calls->before.fired > 0 && before > calls->before.fired * (1 + ROUNDING))
		before = calls->before.fired;
	calls->weight = weight;
	calls->total = before + weight;
	if (!in_steps)
		calls->fired = (uint64_t)ceil(fmin(whole_near(calls->total, weight), SCHEDULE_TOTAL_MAX)) - 1;
	calls->calls_after = schedule_calls_of(calls->total);
	calls->updates_after = calls->before.updates + (in_steps || gap->weight > 0 ? 1 : gap->call_count);
	calls->schedule.cadence = 1;
}

void schedule_calls_weigh(struct schedule_calls *calls, struct schedule_gap *ret_gap)
{
	const struct schedule_gap gap = *ret_gap;
	const uint64_t cadence = calls->schedule.cadence;
	double weight = gap.weight > 0 ? gap.weight : (double)gap.call_count, from, to, first, last;
	uint64_t others;

	if (gap.weight == 0 && !(calls->before.calls & CALLS_ARE_REAL) &&
	    (gap.call_count <= GAP_CALL_COUNT_MAX || calls->schedule.kind->spans_steps))
		return;
	calls->is_weighted = true;
	calls->calls_after = calls->before.calls;
	calls->updates_after = calls->before.updates;
	ret_gap->call_count = 1;
	if (gap.step <= calls->schedule.begin)
		return;
	if (schedule_spans_weight(&calls->schedule)) {
		stretch_weigh(calls, &gap);
		return;
	}
	weight = fmin(weight, GAP_CALL_COUNT_MAX - 1);
	from = schedule_calls_total(calls->before.calls);
	to = whole_near(from + weight, weight);
	from = whole_near(from, weight);
	first = floor(from);
	others = calls->before.updates - (uint64_t)ceil(from) / cadence; /* counted by another cadence; perhaps below 0 */
	last = fmax(ceil(to), first + 1);
	calls->is_split = from > first;
	ret_gap->call_count = (uint64_t)(last - first);
	calls->first_share = fmin(to, first + 1) - from;
	calls->last_share = to - fmax(from, last - 1);
	calls->before.calls = (uint64_t)first;
	calls->before.updates = calls->before.calls / cadence + others;
	calls->calls_after = to == floor(to) ? (uint64_t)to : schedule_calls_of(to);
	calls->updates_after = (uint64_t)last / cadence + others;
}

double schedule_calls_done(const struct schedule *schedule)
{
	const uint8_t done_key = schedule->kind->done_key;

	return done_key > 0 ? schedule->values[done_key - 1] : 0;
}

double schedule_calls_made(const struct schedule *schedule, uint64_t calls)
{
	if (schedule->kind->spans_steps && !(calls & CALLS_ARE_REAL))
		return 0;
	return schedule_calls_done(schedule) + schedule_calls_total(calls);
}

void schedule_effect_add_share(struct schedule_effect *effect, double decay, double share)
{
	const double logarithm = share > 0 ? share * log(decay) : 0;

	effect->product *= exp(logarithm);
	effect->rest = effect->rest * exp(logarithm) - expm1(logarithm);
}
