/*
 * Decides which number in the output of an evaluation is a metric. Pure.
 *
 * A number counts if it is the only value of a key or label that is the name and nothing else.
 * Nothing is guessed, because a wrong score would decide which version is kept.
 */
#pragma once

#include <stdbool.h>

enum metric_certainty {
	METRIC_MISSING,   /* the output has no number at all */
	METRIC_UNNAMED,   /* no number has the name */
	METRIC_AMBIGUOUS, /* the name has several values, or is only a part of a label */
	METRIC_CERTAIN,
};

struct printed_metric {
	enum metric_certainty certainty;
	double value;     /* NaN unless it is certain */
	const char *line; /* where the name stands, or NULL; borrowed from the text */
};

/*
 * output, errors: the clean texts (printed_text.h) of standard output and standard error. Python's logging writes to the latter, so a
 * labelled value counts there, too. is_only: no other metric is wanted, so that a number without a label is a rival.
 */
struct printed_metric printed_metric_find(const char *output, const char *errors, const char *name, bool is_only);
