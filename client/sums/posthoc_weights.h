/*
 * Post-hoc averages: finds the weighted sum of stored power-function averages that comes nearest to a wanted average.
 *
 * A power-function average of exponent g at step t weighs the weights of step s by (g+1) s^g / t^(g+1), s <= t. The
 * weighted sum of such profiles that comes nearest (in the mean square) to the profile of another exponent tells how
 * to add up the stored weights.
 *
 * source: Karras et al., "Analyzing and Improving the Training Dynamics of Diffusion Models", section 3, appendix C
 */
#pragma once

#include <stdint.h>

#include "proto/wire/status.h"

enum {
	POSTHOC_COUNT_MAX = 16384,     /* snapshots that can be added up at once */
	POSTHOC_EXPONENT_MAX = 1000000, /* the largest gamma that a schedule may have */
};

/* A power-function average: its exponent, from 0 to POSTHOC_EXPONENT_MAX, and the step up to which it has averaged. */
struct posthoc_point {
	double exponent;
	uint64_t step;
};

/*
 * Finds the weights of count snapshots, which add up to 1. The snapshots may be in any order. Those of later steps than the
 * target's get the weight 0. If the target is one of the snapshots, that one alone is taken.
 * STATUS_EARGUMENT with a sentence: no snapshot, an exponent out of range, a step of 0, a snapshot given twice, or none up to the
 * target's step. STATUS_ELIMIT: more than POSTHOC_COUNT_MAX. -ENOMEM.
 * Takes milliseconds for thousands of snapshots, as long as they have few exponents.
 */
int posthoc_solve(const struct posthoc_point *snapshots, uint32_t count, const struct posthoc_point *target,
                  double *ret_coefficients, struct reason *reason);

/*
 * How far the weighted sum of the snapshots' profiles is from the target's: the L2 norm of the difference as a part of the norm
 * of the target's. 0 is perfect; values below 1e-8 are rounding. The points must be valid.
 * The time grows with the number of snapshots if these are in the order of their steps and have at most 16 exponents, else with
 * its square.
 */
double posthoc_error(const struct posthoc_point *snapshots, uint32_t count, const struct posthoc_point *target,
                     const double *coefficients);

/* The range of the relative width, as for the schedule's key std. The largest is that of the plain mean, with exponent 0. */
#define POSTHOC_STD_MIN 1e-3
#define POSTHOC_STD_MAX 0.28867513459481287 /* 12^-1/2 */

/* Above this error, users are told that the snapshots are too few. */
#define POSTHOC_ERROR_NOTED 0.05

/* The relative width of an exponent's average; the inverse of schedule_power_exponent. */
double posthoc_std(double exponent);

/*
 * Finds the exponent of a schedule "power" with std=, gamma= or neither. Keys that do not change the average (for example when
 * snapshots are kept) are ignored. STATUS_ESCHEDULE for anything else.
 */
int posthoc_exponent(const char *schedule, double *ret_exponent, struct reason *reason);

/* Writes the canonical schedule of a width in the range above into SCHEDULE_BYTES_MAX + 1 bytes: "power:std=0.15". */
void posthoc_schedule(double std, char *ret_text);
