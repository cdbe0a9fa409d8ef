/*
 * The decays of an update: what its schedules make of the calls since the version before.
 *
 * A snapshot may stand for a million calls, and a model may have hundreds of schedules: each profile's, and those of its
 * rules with a decay of their own. What takes more than a moment is therefore cut into parts for the workers, and comes
 * before the pass over the weights. Profiles and rules that have the same schedule and stand at the same call share one.
 *
 * Filled and read on the loop thread; the workers do parts in between.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/schedule/profile.h"
#include "proto/schedule/schedule.h"
#include "proto/wire/limits.h"

struct decay {
	struct schedule schedule; /* the schedule whose decay this is */
	struct schedule_state before;
	struct schedule_calls calls;
	uint32_t part_first; /* the index of its first part among those of all decays */
	struct schedule_effect parts[SCHEDULE_PART_COUNT_MAX];
};

struct decays {
	struct decay *all; /* owned; has room for one of each profile and rule */
	uint32_t count;
	uint32_t part_count;
	uint64_t single_count; /* calls that must be worked out one by one */
	uint16_t places[PROFILE_COUNT_MAX][RULE_COUNT_MAX + 1]; /* indices in `all`, by profile and by group of its placements */
};

/* Makes room for the decays of any update of these profiles. -ENOMEM. */
int decays_init(struct decays *decays, const struct profile *profiles, uint32_t profile_count);
void decays_finish(struct decays *decays);

/* Begins a new update, without decays. */
void decays_clear(struct decays *decays);

/* Adds the decays of a profile. before: the state of its average. */
void decays_add(struct decays *decays, uint32_t index, const struct profile *profile,
                const struct schedule_state *before, const struct schedule_gap *gap);

/* Whether the decays take too long for the loop thread. */
bool decays_take_long(const struct decays *decays);

/* Works out one part of part_count. Any thread, in any order. */
void decays_part(struct decays *decays, uint32_t part);

/* What becomes of a profile's old shadow in a group of its placements, and of its state. All parts must be done. */
struct schedule_result decays_result(const struct decays *decays, uint32_t index, uint32_t group,
                                     struct schedule_state *ret_after);
