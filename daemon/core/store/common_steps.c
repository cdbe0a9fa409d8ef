/*
 * Says which steps are due, and which are on all disks. See common_steps.h.
 */
#include "daemon/core/store/common_steps.h"

#include "daemon/core/common/retention.h"

enum { KEEP_MORE_MAX = 4 }; /* the disk must not fill up where somebody asks for a checkpoint every minute */

void common_steps_begin(struct common_steps *steps, uint64_t now_ms)
{
	for (uint32_t i = 0; i < sizeof steps->round_ms / sizeof steps->round_ms[0]; i++)
		steps->round_ms[i] = now_ms;
}

/* The largest n such that the step is a multiple of 2^n, or the first one behind such a multiple. */
static uint32_t roundness(uint64_t step, uint64_t step_previous)
{
	return step == step_previous ? 0 : 63 - (uint32_t)__builtin_clzll(step ^ step_previous);
}

/* The daemons measure slightly different times. What holds here for doubt_ms longer than it has to holds for all of them. */
void common_steps_note(struct common_steps *steps, uint64_t step, uint64_t now_ms, uint64_t interval_ms, uint64_t update_count)
{
	const uint32_t round = roundness(step, steps->step);
	const uint64_t half_ms = interval_ms / 2, doubt_ms = interval_ms / 8;
	const uint64_t lead_ms = now_ms - steps->round_ms[round], quiet_ms = now_ms - steps->busy_ms;
	const bool is_first = steps->since_ms == 0, counts = !is_first && retention_due(step, steps->step, update_count);
	/* If no step comes for an interval, daemons write the newest one then, unless they have written it when it came. */
	const bool follows_pause = now_ms - steps->since_ms >= interval_ms - doubt_ms && steps->lead_ms < half_ms + doubt_ms;

	steps->is_due = counts || (!is_first && interval_ms > 0 && lead_ms >= half_ms && now_ms - steps->due_ms >= doubt_ms);
	steps->is_common = counts || (steps->is_due && steps->round_ms[round] > 0 && lead_ms >= half_ms + doubt_ms &&
	                              quiet_ms >= 3 * doubt_ms && !follows_pause);
	if (counts || lead_ms >= half_ms - doubt_ms)
		steps->busy_ms = now_ms;
	if (steps->is_due)
		steps->due_ms = now_ms;
	steps->step = step;
	steps->since_ms = now_ms;
	steps->lead_ms = lead_ms;
	for (uint32_t i = 0; !is_first && i <= round; i++)
		steps->round_ms[i] = now_ms;
}

uint64_t common_steps_due_ms(const struct common_steps *steps, uint64_t interval_ms)
{
	if (steps->is_due)
		return 0;
	return interval_ms == 0 ? UINT64_MAX : steps->since_ms + interval_ms;
}

uint64_t common_steps_write(struct common_steps *steps, bool is_newest, uint64_t keep_count)
{
	uint64_t since, count;

	steps->writes_common = is_newest && steps->is_common;
	since = steps->common[steps->writes_common ? 1 : 0];
	count = since == 0 ? UINT64_MAX : steps->written_count + 2 - since;
	if (count > keep_count + KEEP_MORE_MAX)
		return keep_count + KEEP_MORE_MAX;
	return count > keep_count ? count : keep_count;
}

void common_steps_written(struct common_steps *steps)
{
	steps->written_count++;
	if (!steps->writes_common)
		return;
	steps->common[0] = steps->common[1];
	steps->common[1] = steps->written_count;
}
