/*
 * Collects schedules, and works out their parts. See decays.h.
 */
#include "daemon/core/average/decays.h"

#include <errno.h>
#include <stdlib.h>

#include "proto/schedule/schedule_text.h"

/* How many calls the loop thread works out itself, in some hundred microseconds. */
enum { LOOP_CALLS_MAX = 4096 };

int decays_init(struct decays *decays, const struct profile *profiles, uint32_t profile_count)
{
	size_t count = profile_count;

	for (uint32_t p = 0; p < profile_count; p++)
		for (uint32_t i = 0; i < profiles[p].rule_count; i++)
			count += profiles[p].rules[i].has_decay;
	*decays = (struct decays){ .all = calloc(count + 1, sizeof *decays->all) };
	return decays->all ? 0 : -ENOMEM;
}

void decays_finish(struct decays *decays)
{
	free(decays->all);
	decays->all = NULL;
}

void decays_clear(struct decays *decays)
{
	decays->count = decays->part_count = 0;
	decays->single_count = 0;
}

/* Whether a schedule in this state has the same decay. */
static bool is_same(const struct decay *decay, const struct schedule *schedule, const struct schedule_state *before)
{
	return schedule_equal(&decay->schedule, schedule) && decay->before.calls == before->calls &&
	       decay->before.updates == before->updates && decay->before.decay_rest == before->decay_rest &&
	       decay->before.fired == before->fired;
}

/* Adds a decay, unless an equal one is there. Returns its index. */
static uint16_t add(struct decays *decays, const struct schedule *schedule, const struct schedule_state *before,
                    const struct schedule_gap *gap)
{
	struct decay *decay = decays->all;

	for (; decay < &decays->all[decays->count]; decay++)
		if (is_same(decay, schedule, before))
			return (uint16_t)(decay - decays->all);
	decay->schedule = *schedule;
	decay->before = *before;
	decay->calls = schedule_calls_begin(schedule, before, gap);
	decay->part_first = decays->part_count;
	decays->part_count += schedule_calls_part_count(&decay->calls);
	decays->single_count += decay->calls.single_count;
	return (uint16_t)decays->count++;
}

void decays_add(struct decays *decays, uint32_t index, const struct profile *profile,
                const struct schedule_state *before, const struct schedule_gap *gap)
{
	uint16_t *places = decays->places[index];

	places[0] = add(decays, &profile->schedule, before, gap);
	for (uint32_t i = 0; i < profile->rule_count; i++) {
		struct schedule schedule;

		places[i + 1] = places[0];
		if (!profile->rules[i].has_decay)
			continue;
		schedule = profile_schedule(profile, (int32_t)i);
		places[i + 1] = add(decays, &schedule, before, gap);
	}
}

bool decays_take_long(const struct decays *decays)
{
	return decays->single_count > LOOP_CALLS_MAX;
}

void decays_part(struct decays *decays, uint32_t part)
{
	uint32_t low = 0, high = decays->count;

	/* Finds the decay to which the part belongs: the last that begins at the part or before it. */
	while (high - low > 1) {
		uint32_t middle = (low + high) / 2;

		if (decays->all[middle].part_first <= part)
			low = middle;
		else
			high = middle;
	}
	part -= decays->all[low].part_first;
	decays->all[low].parts[part] = schedule_calls_part(&decays->all[low].calls, part);
}

struct schedule_result decays_result(const struct decays *decays, uint32_t index, uint32_t group,
                                     struct schedule_state *ret_after)
{
	const struct decay *decay = &decays->all[decays->places[index][group]];

	return schedule_calls_end(&decay->calls, decay->parts, ret_after);
}
