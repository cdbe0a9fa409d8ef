/*
 * Says when an average is due, how its file is called, and which files go. See retention.h.
 */
#include "daemon/core/store/retention.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char SUFFIX[] = ".safetensors";

enum { DIGITS = 20 };

bool retention_due(uint64_t step, uint64_t step_previous, uint64_t interval)
{
	return interval > 0 && step / interval != step_previous / interval;
}

void retention_name_write(uint64_t step, char ret_name[RETENTION_NAME_BYTES])
{
	snprintf(ret_name, RETENTION_NAME_BYTES, "%020" PRIu64 "%s", step, SUFFIX);
}

bool retention_name_parse(const char *name, uint64_t *ret_step)
{
	uint64_t step = 0;

	for (int i = 0; i < DIGITS; i++) {
		if (name[i] < '0' || name[i] > '9' || __builtin_mul_overflow(step, 10, &step) ||
		    __builtin_add_overflow(step, (uint64_t)(name[i] - '0'), &step))
			return false;
	}
	if (strcmp(name + DIGITS, SUFFIX) != 0)
		return false;
	*ret_step = step;
	return true;
}

/* Marks what goes at a stride of so many intervals; returns how many stay. */
static size_t mark(const uint64_t *steps, size_t step_count, uint64_t interval, uint64_t stride, bool *ret_goes)
{
	size_t stay_count = 0;

	for (size_t i = 0; i < step_count; i++) {
		bool is_end = i == 0 || i + 1 == step_count;

		ret_goes[i] = !is_end && steps[i] / interval % stride != 0;
		stay_count += !ret_goes[i];
	}
	return stay_count;
}

size_t retention_thin(const uint64_t *steps, size_t step_count, uint64_t interval, uint64_t keep_count,
                      bool *ret_goes)
{
	size_t stay_count = step_count;

	memset(ret_goes, 0, step_count * sizeof *ret_goes);
	if (keep_count == 0 || step_count <= keep_count)
		return 0;
	if (keep_count == 1) {
		memset(ret_goes, true, (step_count - 1) * sizeof *ret_goes);
		return step_count - 1;
	}
	if (interval == 0)
		interval = 1;
	/* Behind the last step's place nothing but the two ends, and a file before the first multiple, is left. */
	for (uint64_t stride = 2; stay_count > keep_count && stride != 0; stride *= 2)
		stay_count = mark(steps, step_count, interval, stride, ret_goes);
	/* A gap can leave several files in place 0: those between the ends go. */
	for (size_t i = 1; stay_count > keep_count && i + 1 < step_count; i++) {
		stay_count -= !ret_goes[i];
		ret_goes[i] = true;
	}
	return step_count - stay_count;
}

void retention_choose_checkpoints(const struct generation_name *names, size_t count, uint64_t keep_count, uint64_t keep_steps,
                                  enum checkpoint_fate *ret_fates)
{
	for (size_t i = 0; i < count; i++) {
		const uint64_t step = names[i].step, step_previous = i > 0 ? names[i - 1].step : 0;
		/* After a run went back, multiples count from its first checkpoint since. */
		const bool went_back = step < step_previous;

		if (count - i <= keep_count || i + 1 == count || (!went_back && retention_due(step, step_previous, keep_steps)))
			ret_fates[i] = CHECKPOINT_STAYS;
		else if (went_back && names[i + 1].step >= step && retention_due(names[i + 1].step, step, keep_steps))
			ret_fates[i] = CHECKPOINT_GOES_AFTER_MARKING_NEXT;
		else
			ret_fates[i] = CHECKPOINT_GOES;
	}
}

static int retained_compare(const void *a, const void *b)
{
	const struct retained *left = a, *right = b;

	if (left->class != right->class)
		return left->class < right->class ? -1 : 1;
	if (left->class == RETAINED_ARCHIVED && left->updates != right->updates)
		return left->updates < right->updates ? -1 : 1;
	return (left->changed_us > right->changed_us) - (left->changed_us < right->changed_us);
}

struct limit {
	uint64_t bytes_max, age_ms; /* 0: none */
	enum retention_verdict by_bytes, by_age;
};

static void limit_apply(struct retained *runs, size_t count, struct limit limit, uint64_t wall_us)
{
	const uint64_t oldest_us = limit.age_ms == 0 || limit.age_ms > wall_us / 1000 ? 0 : wall_us - limit.age_ms * 1000;
	uint64_t bytes = 0;
	size_t left = 0;

	for (size_t i = 0; i < count; i++) {
		if (runs[i].verdict == RETENTION_STAYS && runs[i].changed_us < oldest_us)
			runs[i].verdict = limit.by_age;
		bytes += runs[i].verdict == RETENTION_STAYS ? runs[i].bytes : 0;
		left += runs[i].verdict == RETENTION_STAYS;
	}
	for (size_t i = 0; limit.bytes_max > 0 && bytes > limit.bytes_max && left > 1; i++) {
		if (runs[i].verdict != RETENTION_STAYS)
			continue;
		runs[i].verdict = limit.by_bytes;
		bytes -= runs[i].bytes;
		left--;
	}
}

void retention_choose_runs(struct retained *runs, size_t count, const struct settings *settings, uint64_t wall_us)
{
	const struct limit unnamed = { settings->unnamed_bytes_max, settings->unnamed_age_ms, RETENTION_UNNAMED_MAX, RETENTION_UNNAMED_AGE };
	const struct limit ended = { settings->ended_bytes_max, settings->ended_age_ms, RETENTION_ENDED_MAX, RETENTION_ENDED_AGE };
	size_t unprotected_count = 0;

	if (count == 0)
		return;
	qsort(runs, count, sizeof *runs, retained_compare);
	for (size_t i = 0; i < count; i++) {
		runs[i].verdict = RETENTION_STAYS;
		unprotected_count += runs[i].class != RETAINED_PROTECTED;
	}
	limit_apply(runs, unprotected_count, unnamed, wall_us);
	limit_apply(runs, count, ended, wall_us);
}

const char *retention_verdict_name(enum retention_verdict verdict)
{
	static const char *const names[] = { "", "unnamed-max", "unnamed-age", "ended-max", "ended-age" };

	return names[verdict];
}
