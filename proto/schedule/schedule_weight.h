/*
 * Snapshots with weights: how many calls of a schedule they stand for, where that is no whole number.
 */
#pragma once

#include "proto/schedule/schedule.h"

/* After so many calls one more changes nothing, and a double can still count them. */
#define SCHEDULE_TOTAL_MAX 0x1p52

/* Counts of calls end here: more make no difference, and the highest bit stays free (schedule_calls_total). */
#define SCHEDULE_CALLS_MAX (UINT64_C(1) << 62)

/*
 * Works weights into the calls of a gap: that of the snapshot, and those before. The schedule and `before` of the calls must be
 * set, and no share may be cut yet. ret_gap->call_count becomes the number of calls that the snapshot has a part of.
 */
void schedule_calls_weigh(struct schedule_calls *calls, struct schedule_gap *ret_gap);

/* Adds a share of a call to an effect: the call's decay to the power of that share. */
void schedule_effect_add_share(struct schedule_effect *effect, double decay, double share);

/* The calls before the start, which the schedule itself counts. */
double schedule_calls_done(const struct schedule *schedule);

/* A number of calls that is no whole one, as a state has it. */
uint64_t schedule_calls_of(double total);
