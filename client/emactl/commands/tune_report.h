/*
 * Prints the result of a search: a table and a curve, or JSON.
 */
#pragma once

#include "client/emactl/emactl.h"

/* The EMA that the run has kept itself. */
struct tune_own {
	const char *profile; /* NULL: it was not evaluated */
	uint64_t step;
	double decay; /* as in struct emad_trial; NaN: unknown */
	double value; /* NaN: the evaluation has failed */
};

struct tune_report {
	const char *model; /* NULL with --files */
	const char *score;
	bool is_lower;
	struct emad_tune_info info; /* it has a best trial */
	struct tune_own own;
	const char *advice;
	const char *file;           /* where that was written, or NULL */
	json_t *warnings;           /* borrowed */
};

/* 0, or an exit status with the error printed. */
int tune_report_print(const struct emactl *emactl, const struct tune_report *report);
