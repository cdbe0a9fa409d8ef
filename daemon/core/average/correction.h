/*
 * Corrected averages (schedule_part in proto/schedule/schedule.h). Each is made of two others, which are profiles of their own and exist
 * as long as it does:
 *
 *     ema = ema-average + bias * (weights - ema-start)
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/schedule/profile.h"
#include "proto/tensor/dtype.h"

/* The two averages that a corrected one is made of, as indices of profiles. */
struct correction {
	bool is_made; /* false: the average stands alone */
	uint32_t average, start;
};

/* Refuses a profile that serves a corrected one if that is missing. STATUS_EPROFILE. */
int corrections_check(const struct profile *profiles, uint32_t count, struct reason *reason);

/*
 * Adds the profiles that corrected averages are made of behind the others, and removes those that none needs. profiles has room
 * for PROFILE_COUNT_MAX. STATUS_EPROFILE, STATUS_ELIMIT, STATUS_ENAME with a sentence.
 */
int corrections_complete(struct profile *profiles, uint32_t *count, struct reason *reason);

/* Finds what a profile is made of. STATUS_EPROFILE: that is not among the profiles. */
int correction_find(const struct profile *profiles, uint32_t count, uint32_t index, struct correction *ret_correction,
                    struct reason *reason);

/* Whether a profile serves the corrected one of that name. */
bool correction_needs(const char *corrected, const struct profile *profile);

/* target = average + bias * (value - start), each operation rounded on its own. All are of one type, float or double. */
void correction_make(enum dtype dtype, void *target, const void *average, const void *start, const void *value,
                     size_t count, double bias);
