/*
 * What the files of `emactl explain` share.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/table.h"
#include "proto/schedule/profile.h"

#include <stdio.h>

/* Words for what a schedule does with an entry, and for its form. */
const char *explain_entry(enum schedule_entry entry);
const char *explain_form(enum schedule_form form);

/*
 * Texts about a key: its default; its range, or the words that it takes; a value ("not given", if it is out of range and stands
 * for that).
 */
struct explain_text {
	char text[96];
};

struct explain_text explain_default(const struct schedule_key *key);
struct explain_text explain_range(const struct schedule_key *key);
struct explain_text explain_value(const struct schedule_key *key, double value);

/* explain --list */
int explain_list(const struct emactl *emactl);

/* explain --scale-batch: rewrites the profile for a batch that is factor times as large. A profile without a name is a schedule alone. */
int explain_scale(const struct emactl *emactl, const struct profile *profile, double factor);

/* explain --reference: prints the page on all schedules, proto/SCHEDULES.md. */
int explain_reference(void);

/* ---- explain_plots.c ------------------------------------------------------------------------------------------ */

/* The state of an average before its n-th call, if the calls are step_delta steps apart. */
struct schedule_state explain_state_before(const struct schedule *schedule, uint64_t step_delta, uint64_t n);

/* The decay of the first call from n on that does something, at one step a call. */
double explain_decay(const struct schedule *schedule, uint64_t n);

/* explain --plot: draws the schedule's decay over the calls, and what the average is made of, at one step a call. -ENOMEM. */
int explain_plot(const struct schedule *schedule, FILE *stream);
