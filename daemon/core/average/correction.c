/*
 * Finds and makes corrected averages. See correction.h.
 */
#include "daemon/core/average/correction.h"

#include <stdio.h>
#include <string.h>

#include "proto/util/name.h"

static const char *const ENDINGS[] = {
	[PART_AVERAGE] = "-average",
	[PART_START] = "-start",
};

static bool is_made_for_another(const struct profile *profile)
{
	return schedule_part(&profile->schedule) > PART_CORRECTED;
}

/* Makes one of the two profiles that a corrected one needs. It treats each tensor as the corrected one does. */
static int part_derive(const struct profile *corrected, enum schedule_part part, struct profile *ret_part,
                       struct reason *reason)
{
	char name[PROFILE_NAME_BYTES_MAX + sizeof "-average"];
	int code;

	snprintf(name, sizeof name, "%s%s", corrected->name, ENDINGS[part]);
	code = profile_name_check(name, strlen(name), reason);
	if (code)
		return code;
	*ret_part = *corrected;
	strcpy(ret_part->name, name);
	ret_part->schedule = schedule_with_part(&corrected->schedule, part);
	ret_part->schedule.snapshot = ret_part->schedule.keep = 0;
	return 0;
}

static int32_t profile_find(const struct profile *profiles, uint32_t count, const char *name)
{
	for (uint32_t p = 0; p < count; p++)
		if (strcmp(profiles[p].name, name) == 0)
			return (int32_t)p;
	return -1;
}

bool correction_needs(const char *corrected, const struct profile *profile)
{
	const size_t bytes = strlen(corrected);

	return is_made_for_another(profile) && strncmp(profile->name, corrected, bytes) == 0 &&
	       strcmp(profile->name + bytes, ENDINGS[schedule_part(&profile->schedule)]) == 0;
}

int corrections_check(const struct profile *profiles, uint32_t count, struct reason *reason)
{
	for (uint32_t p = 0; p < count; p++) {
		bool is_needed = !is_made_for_another(&profiles[p]);

		for (uint32_t q = 0; q < count && !is_needed; q++)
			is_needed = schedule_part(&profiles[q].schedule) == PART_CORRECTED &&
			            correction_needs(profiles[q].name, &profiles[p]);
		if (!is_needed)
			return reason_set(reason, STATUS_EPROFILE,
			                  "profile '%s': remove part= from the schedule, because only the daemon may "
			                  "set it",
			                  profiles[p].name);
	}
	return 0;
}

int corrections_complete(struct profile *profiles, uint32_t *count, struct reason *reason)
{
	uint32_t used = 0, own_count;

	for (uint32_t p = 0; p < *count; p++)
		if (!is_made_for_another(&profiles[p]))
			profiles[used++] = profiles[p];
	own_count = used;
	for (uint32_t p = 0; p < own_count; p++) {
		if (schedule_part(&profiles[p].schedule) != PART_CORRECTED)
			continue;
		for (enum schedule_part part = PART_AVERAGE; part <= PART_START; part++) {
			struct profile derived;
			int code = part_derive(&profiles[p], part, &derived, reason);

			if (!code && used == PROFILE_COUNT_MAX)
				code = reason_set(reason, STATUS_ELIMIT,
				                  "too many EMAs: the bias correction of '%s' needs the extra EMA "
				                  "'%s', but a model has a limit of %d profiles (EMAs). Use fewer "
				                  "profiles",
				                  profiles[p].name, derived.name, PROFILE_COUNT_MAX);
			if (!code && profile_find(profiles, used, derived.name) >= 0)
				code = reason_set(reason, STATUS_EPROFILE,
				                  "profile '%s' needs the name '%s' for a second EMA that emad adds "
				                  "for bias correction: one of your EMAs already has that name, so "
				                  "rename it",
				                  profiles[p].name, derived.name);
			if (code)
				return code;
			profiles[used++] = derived;
		}
	}
	*count = used;
	return 0;
}

int correction_find(const struct profile *profiles, uint32_t count, uint32_t index, struct correction *ret_correction,
                    struct reason *reason)
{
	uint32_t *const places[] = { [PART_AVERAGE] = &ret_correction->average, [PART_START] = &ret_correction->start };

	ret_correction->is_made = schedule_part(&profiles[index].schedule) == PART_CORRECTED;
	for (enum schedule_part part = PART_AVERAGE; ret_correction->is_made && part <= PART_START; part++) {
		struct profile derived;
		int code = part_derive(&profiles[index], part, &derived, reason);
		int32_t place = code ? -1 : profile_find(profiles, count, derived.name);

		if (code)
			return code;
		if (place < 0 || profile_compare(&profiles[place], 1, &derived, 1, NULL) != 0)
			return reason_set(reason, STATUS_EPROFILE,
			                  "the bias-corrected EMA '%s' cannot be resumed, because its helper EMA "
			                  "'%s' is missing or has another schedule: start a new run with resume=never",
			                  profiles[index].name, derived.name);
		*places[part] = (uint32_t)place;
	}
	return 0;
}

#define CORRECT(suffix, real)                                                                                         \
	static void correct_##suffix(real *restrict target, const real *average, const real *start, const real *value, \
	                             size_t count, real bias)                                                         \
	{                                                                                                             \
		for (size_t i = 0; i < count; i++)                                                                    \
			target[i] = average[i] + bias * (value[i] - start[i]);                                        \
	}

CORRECT(f32, float)
CORRECT(f64, double)

void correction_make(enum dtype dtype, void *target, const void *average, const void *start, const void *value,
                     size_t count, double bias)
{
	if (dtype == DTYPE_F64)
		correct_f64(target, average, start, value, count, bias);
	else
		correct_f32(target, average, start, value, count, (float)bias);
}
