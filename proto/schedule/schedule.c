/*
 * What schedules do, call by call and gap by gap.
 *
 * Everything here is driven by the rows of schedule_table.c; no schedule is named in this file. An average moves in two
 * layers: which calls count at all (begin, cadence), and what the schedule's formula makes of the n-th that counts. A
 * gap is the product of its calls' decays, because with a snapshot that stays the same each call leaves the shadow at
 * that many parts of what it was.
 */
#include "proto/schedule/schedule.h"

#include "proto/schedule/schedule_formula.h"
#include "proto/schedule/schedule_weight.h"

#include <assert.h>
#include <math.h>

/* If less than this is left of a shadow, nothing is: so small a share is lost in any sum of doubles. */
#define PRODUCT_MIN 1e-300

/* Up to so many calls are multiplied in double, one by one; beyond, their rounding would add up to more than 1e-15. */
enum { SHORT_COUNT = 128 };

/* How far schedule_length looks ahead. The daemon's loop calls it, so it must not take more than some milliseconds. */
enum { LENGTH_CALL_COUNT_MAX = 1 << 13 };

static const char *const ACTION_NAMES[] = {
	[ACTION_COPY] = "copy",
	[ACTION_LERP] = "lerp",
	[ACTION_NOOP] = "noop",
	[ACTION_ZERO] = "zero",
};

static const char *const FORM_NAMES[] = {
	[FORM_LERP] = "lerp",
	[FORM_MUL_ADD] = "mul-add",
	[FORM_SUB] = "sub",
	[FORM_FUSED] = "fused",
	[FORM_DIVIDE] = "divide",
	[FORM_MUL_FUSED] = "mul-fused",
	[FORM_SUB_FUSED] = "sub-fused",
};

static const char *const ENTRY_NAMES[] = {
	[ENTRY_AVERAGE] = "average", [ENTRY_COPY] = "copy",   [ENTRY_FREEZE] = "freeze",
	[ENTRY_DROP] = "drop",       [ENTRY_FIRST] = "first",
};

const char *schedule_action_name(enum schedule_action action)
{
	return ACTION_NAMES[action];
}

const char *schedule_form_name(enum schedule_form form)
{
	return FORM_NAMES[form];
}

const char *schedule_entry_name(enum schedule_entry entry)
{
	return ENTRY_NAMES[entry];
}

enum schedule_entry schedule_entry_default(const struct schedule *schedule, bool is_float, bool is_buffer)
{
	const struct schedule_kind *kind = schedule->kind;
	bool averages_buffers = kind->buffers_key >= 0 && schedule->values[kind->buffers_key] != 0;

	/* A library that holds only parameters holds no integer buffers either. */
	if (is_buffer && kind->float_buffer == ENTRY_DROP)
		return ENTRY_DROP;
	if (!is_float)
		return averages_buffers ? kind->integer_with_buffers : kind->integer;
	return is_buffer && !averages_buffers ? kind->float_buffer : ENTRY_AVERAGE;
}

/* Whether a decay of 0 goes through the form: s - (s-x) is not always x in floating point. */
static bool lerps_at_zero(const struct schedule *schedule)
{
	return schedule->kind->zero_key > 0 && schedule->values[schedule->kind->zero_key - 1] != 0;
}

struct schedule_result schedule_at(const struct schedule *schedule, const struct schedule_call *call)
{
	struct schedule_result result = schedule->kind->at(schedule->values, call);

	if (result.action == ACTION_LERP && result.decay == 0 && !lerps_at_zero(schedule))
		result.action = ACTION_COPY;
	return result;
}

double schedule_decay_rounded(const struct schedule *schedule, double decay)
{
	/* The library computes the decay as 1 - w, and rounds both to the tensor's type. */
	return schedule->kind->rounds_decay ? (double)(1.0F - (float)(1.0 - decay)) : decay;
}

enum schedule_part schedule_part(const struct schedule *schedule)
{
	const uint8_t key = schedule->kind->part_key;

	return key > 0 ? (enum schedule_part)(PART_CORRECTED + (int)schedule->values[key - 1]) : PART_ALONE;
}

struct schedule schedule_with_part(const struct schedule *schedule, enum schedule_part part)
{
	struct schedule changed = *schedule;

	assert(schedule->kind->part_key > 0 && part != PART_ALONE);
	changed.values[schedule->kind->part_key - 1] = (double)(part - PART_CORRECTED);
	return changed;
}

double schedule_bias(const struct schedule *schedule, uint64_t step)
{
	return schedule->kind->bias_at ? schedule->kind->bias_at(schedule->values, step) : 0;
}

/* Whether the average is kept divided by the weight that a start at zero lacks. */
static bool is_debiased(const struct schedule *schedule)
{
	return schedule->kind->starts_at_zero && schedule->kind->debias_key >= 0 &&
	       schedule->values[schedule->kind->debias_key] != 0;
}

struct schedule_result schedule_start(const struct schedule *schedule)
{
	/* If a start at zero is divided out, it is a first call that copies. With `begin` there are copies before it anyway. */
	bool is_zero = schedule->kind->starts_at_zero && !is_debiased(schedule) && schedule->begin == 0;

	return (struct schedule_result){.action = is_zero ? ACTION_ZERO : ACTION_COPY, .decay = 0};
}

static struct schedule_spread spread_of(const struct schedule *schedule, const struct schedule_gap *gap)
{
	uint64_t delta = gap->step > gap->step_previous ? gap->step - gap->step_previous : 0;
	uint64_t count = schedule->kind->spans_steps ? 1 : gap->call_count;

	return (struct schedule_spread){
		.count = count,
		.step_previous = gap->step - delta,
		.quotient = delta / count,
		.remainder = delta % count,
	};
}

/*
 * The step of a call, by its index from 1 to count; 0 is the snapshot before the gap. Both products are below 2^64, unlike delta
 * * index.
 */
static uint64_t spread_step(const struct schedule_spread *spread, uint64_t index)
{
	return spread->step_previous + spread->quotient * index + spread->remainder * index / spread->count;
}

/* The step of the call that is `distance` calls before that of the index. Before the gap, calls are taken to be as dense as in it. */
static uint64_t spread_step_before(const struct schedule_spread *spread, uint64_t index, uint64_t distance)
{
	uint64_t back;

	if (distance <= index)
		return spread_step(spread, index - distance);
	if (__builtin_mul_overflow(distance - index, spread->quotient, &back) || back > spread->step_previous)
		return 0;
	return spread->step_previous - back;
}

/* How many calls of the gap are at steps up to `begin`. */
static uint64_t spread_count_until(const struct schedule_spread *spread, uint64_t begin)
{
	uint64_t low = 0, high = spread->count;

	if (begin == 0)
		return 0;
	while (low < high) {
		uint64_t middle = (low + high + 1) / 2;

		if (spread_step(spread, middle) <= begin)
			low = middle;
		else
			high = middle - 1;
	}
	return low;
}

/* Makes the call of that index. */
static struct schedule_result call_make(const struct schedule_calls *calls, uint64_t index)
{
	const struct schedule *schedule = &calls->schedule;
	struct schedule_call call = {
		.n = calls->number + calls->ahead + index * calls->stride,
		.weight = calls->weight,
		.total = calls->total,
		.has_fired = calls->before.fired > 0,
	};

	if (schedule->kind->uses_step) {
		uint64_t place = calls->first + index * schedule->cadence;

		call.step = spread_step(&calls->spread, place);
		call.step_previous = spread_step_before(&calls->spread, place, schedule->cadence);
	}
	return schedule_at(schedule, &call);
}

/* How much of the call of that index counts. */
static double call_share(const struct schedule_calls *calls, uint64_t index)
{
	const uint64_t number = calls->number + index * calls->stride - calls->before.updates;
	const uint64_t place = calls->first + (number - 1) * calls->schedule.cadence;

	return place == 1 ? calls->first_share : place == calls->spread.count ? calls->last_share : 1;
}

/* How often an average has fired. A state of an earlier emad does not say that, and it is worked out from the present schedule. */
static uint64_t fired_before(const struct schedule *schedule, const struct schedule_state *before)
{
	const struct schedule_kind *kind = schedule->kind;
	uint64_t every;

	if (before->fired > 0 || kind->every_key == 0)
		return before->fired > 0 ? before->fired : before->updates;
	every = (uint64_t)schedule->values[kind->every_key - 1];
	return before->updates / every + (before->updates % every >= kind->every_first && kind->every_first > 0);
}

/* Finds the calls that act, among those that count. */
static void calls_find(struct schedule_calls *calls)
{
	const struct schedule *schedule = &calls->schedule;
	const struct schedule_kind *kind = schedule->kind;
	uint64_t cadence = schedule->cadence, skipped = 0;

	calls->first = calls->copy_count + cadence - calls->before.calls % cadence;
	calls->number = calls->before.updates + 1;
	calls->stride = 1;
	if (calls->first <= calls->spread.count)
		calls->count = (calls->spread.count - calls->first) / cadence + 1;
	if (kind->every_key > 0) {
		calls->stride = (uint64_t)schedule->values[kind->every_key - 1];
		skipped = (kind->every_first + calls->stride - calls->number % calls->stride) % calls->stride;
		calls->number += skipped;
		calls->count = calls->count > skipped ? (calls->count - skipped - 1) / calls->stride + 1 : 0;
	}
	if (calls->is_split && calls->fired > 0 && calls->first + skipped * cadence == 1)
		calls->fired--;
	if (kind->counts_fired) {
		const uint64_t fired_max = SCHEDULE_CALLS_MAX / calls->stride;

		calls->ahead = (calls->fired < fired_max ? calls->fired : fired_max) * calls->stride + kind->every_first -
		               calls->number;
	}
}

/* Finds the call from which on all decays equal the last one. That is not possible if the step decides which calls act. */
static void calls_settle(struct schedule_calls *calls)
{
	uint64_t low = 0, high;

	calls->single_count = calls->count;
	if (calls->count <= SHORT_COUNT || calls->schedule.kind->uses_step)
		return;
	high = calls->count - 1;
	calls->settled = call_make(calls, high).decay;
	while (low < high) {
		uint64_t middle = low + (high - low) / 2;

		if (call_make(calls, middle).decay == calls->settled)
			high = middle;
		else
			low = middle + 1;
	}
	calls->single_count = high == 0 && calls->first_share != 1 ? 1 : high;
}

struct schedule_calls schedule_calls_begin(const struct schedule *schedule, const struct schedule_state *before,
					   const struct schedule_gap *gap)
{
	struct schedule_calls calls = {
		.schedule = *schedule,
		.before = *before,
		.fired = fired_before(schedule, before),
		.first_share = 1,
		.last_share = 1,
	};
	struct schedule_gap weighed = *gap;

	assert(gap->call_count >= 1);
	schedule_calls_weigh(&calls, &weighed);
	calls.spread = spread_of(schedule, &weighed);
	assert(calls.spread.count <= GAP_CALL_COUNT_MAX);
	schedule_values_prepare(schedule->kind, calls.schedule.values);
	if (!calls.is_weighted || gap->step <= schedule->begin)
		calls.copy_count = spread_count_until(&calls.spread, schedule->begin);
	if (calls.copy_count > 0) {
		calls.before = (struct schedule_state){.decay_rest = schedule->kind->starts_at_zero ? 0 : 1};
		calls.fired = calls.calls_after = calls.updates_after = 0;
	}
	calls_find(&calls);
	calls_settle(&calls);
	return calls;
}

uint32_t schedule_calls_part_count(const struct schedule_calls *calls)
{
	return (uint32_t)((calls->single_count + SCHEDULE_PART_CALLS - 1) / SCHEDULE_PART_CALLS);
}

/* Adds one call to the effect, in double. */
static void effect_add(struct schedule_effect *effect, double decay)
{
	effect->product = (double)effect->product * decay;
	/* 1 - product at the end would lose the digits of a small rest. */
	effect->rest = (double)effect->rest * decay + (1 - decay);
}

/* Adds one of many calls, in long double: in double, the rounding of each would add up. */
static void effect_add_long(struct schedule_effect *effect, long double decay)
{
	effect->product *= decay;
	effect->rest = effect->rest * decay + (1 - decay);
}

struct schedule_effect schedule_calls_part(const struct schedule_calls *calls, uint32_t part)
{
	const uint64_t first = (uint64_t)part * SCHEDULE_PART_CALLS, left = calls->single_count - first;
	const uint64_t end = first + (left < SCHEDULE_PART_CALLS ? left : SCHEDULE_PART_CALLS);
	struct schedule_effect effect = {.product = 1, .rest = part == 0 ? calls->before.decay_rest : 0};

	for (uint64_t i = first; i < end && effect.product >= PRODUCT_MIN; i++) {
		struct schedule_result result = call_make(calls, i);
		double share = call_share(calls, i);

		if (result.action == ACTION_NOOP)
			continue;
		effect.acts = true;
		if (share != 1)
			schedule_effect_add_share(&effect, result.decay, share);
		else if (calls->count <= SHORT_COUNT)
			effect_add(&effect, result.decay);
		else
			effect_add_long(&effect, result.decay);
	}
	return effect;
}

/* The effect of the last calls, which all have the same decay. */
static struct schedule_effect settled_effect(const struct schedule_calls *calls)
{
	const double last_share = call_share(calls, calls->count - 1);
	const long double count = (long double)(calls->count - calls->single_count - 1) + (long double)last_share;
	const long double logarithm = count * log1pl((long double)calls->settled - 1);

	return (struct schedule_effect){.product = expl(logarithm), .rest = -expm1l(logarithm), .acts = true};
}

/* The effect of two groups of calls, one after the other. */
static struct schedule_effect effects_join(const struct schedule_effect *before, const struct schedule_effect *after)
{
	return (struct schedule_effect){
		.product = before->product * after->product,
		.rest = before->rest * after->product + after->rest,
		.acts = before->acts || after->acts,
	};
}

static struct schedule_effect calls_join(const struct schedule_calls *calls, const struct schedule_effect *parts)
{
	const uint32_t part_count = schedule_calls_part_count(calls);
	struct schedule_effect effect = {.product = 1, .rest = calls->before.decay_rest};

	if (part_count > 0)
		effect = parts[0];
	for (uint32_t i = 1; i < part_count; i++)
		effect = effects_join(&effect, &parts[i]);
	if (calls->single_count < calls->count) {
		const struct schedule_effect settled = settled_effect(calls);

		effect = effects_join(&effect, &settled);
	}
	if (effect.product < PRODUCT_MIN) {
		effect.product = 0;
		effect.rest = 1;
	}
	return effect;
}

struct schedule_result schedule_calls_end(const struct schedule_calls *calls, const struct schedule_effect *parts,
					  struct schedule_state *ret_after)
{
	const struct schedule *schedule = &calls->schedule;
	const struct schedule_effect effect = calls_join(calls, parts);
	const double rest = calls->before.decay_rest;
	double decay = calls->copy_count > 0 ? 0 : (double)effect.product;

	ret_after->calls = calls->is_weighted ? calls->calls_after : calls->before.calls + calls->spread.count - calls->copy_count;
	/* The cadence may have been another one before: what was counted stays counted. */
	ret_after->updates = calls->is_weighted ? calls->updates_after
	                                        : calls->before.updates + ret_after->calls / schedule->cadence -
	                                                  calls->before.calls / schedule->cadence;
	ret_after->decay_rest = fmin((double)effect.rest, 1);
	ret_after->fired = calls->before.fired;
	if (effect.acts)
		ret_after->fired = calls->fired + calls->count <= UINT32_MAX ? (uint32_t)(calls->fired + calls->count) : 0;
	if (!effect.acts && calls->copy_count == 0)
		return (struct schedule_result){.action = ACTION_NOOP, .decay = 1};
	if (is_debiased(schedule) && decay > 0)
		decay = rest > 0 ? fmin(decay * rest / ret_after->decay_rest, 1) : 0;
	if (lerps_at_zero(schedule) && calls->copy_count == 0)
		return (struct schedule_result){.action = ACTION_LERP, .decay = decay};
	return (struct schedule_result){.action = decay > 0 ? ACTION_LERP : ACTION_COPY, .decay = decay};
}

struct schedule_result schedule_advance(const struct schedule *schedule, struct schedule_state *state,
                                        const struct schedule_gap *gap)
{
	const struct schedule_calls calls = schedule_calls_begin(schedule, state, gap);
	struct schedule_effect parts[SCHEDULE_PART_COUNT_MAX];

	for (uint32_t i = 0; i < schedule_calls_part_count(&calls); i++)
		parts[i] = schedule_calls_part(&calls, i);
	return schedule_calls_end(&calls, parts, state);
}

int schedule_rhythm(const struct schedule *schedule, uint64_t *ret_every, uint64_t *ret_rest)
{
	const uint64_t settled = UINT64_C(1) << 50; /* beyond all keys that say when an average begins */
	struct schedule_state state = {.calls = settled, .updates = settled / schedule->cadence, .decay_rest = 1};
	uint64_t first = 0;

	for (uint64_t call = settled + 1; call <= settled + 2 * GAP_CALL_COUNT_MAX; call++) {
		const struct schedule_gap gap = {.call_count = 1, .step = call, .step_previous = call - 1};

		if (schedule_advance(schedule, &state, &gap).action == ACTION_NOOP)
			continue;
		if (first > 0) {
			*ret_every = call - first;
			*ret_rest = first % *ret_every;
			return 0;
		}
		first = call;
	}
	return STATUS_ELIMIT;
}

double schedule_length(const struct schedule *schedule, const struct schedule_state *state, uint64_t step,
		       uint64_t stride)
{
	const uint64_t distance = schedule->kind->spans_steps ? 1 : stride;
	/* If snapshots have weights, a step counts as many calls. */
	const double made = schedule_calls_made(schedule, state->calls);
	const double call_steps = made > 0 ? fmin((double)distance, (double)step / made) : (double)distance;
	struct schedule_state ahead = *state;

	for (uint64_t call = 1, first = 0; call <= LENGTH_CALL_COUNT_MAX; call++) {
		const struct schedule_gap gap = {
			.call_count = 1, .step = step + call * distance, .step_previous = step + (call - 1) * distance};
		const struct schedule_result result = schedule_advance(schedule, &ahead, &gap);

		if (result.decay == 1)
			continue;
		if (first > 0)
			return fmax(fmin((double)(call - first) * call_steps / (1 - result.decay), (double)step), 1);
		first = call;
	}
	return (double)NAN;
}
