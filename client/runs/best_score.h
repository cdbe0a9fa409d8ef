/*
 * Chooses the best score of a metric in a run's report of scores (daemon/core/report/report_scores.h).
 */
#pragma once

#include "proto/wire/limits.h"
#include "proto/wire/status.h"

#include <jansson.h>

/* A version that is on disk under a name of its own, and the profile that has earned the score. */
struct best {
	char model[MODEL_NAME_BYTES_MAX + 1];
	char profile[PROFILE_NAME_BYTES_MAX + 1];
};

struct best_request {
	const char *model;   /* for messages */
	const char *metric;  /* NAME, NAME=min or NAME=max */
	const char *profile; /* Only its scores count, if it has any. NULL: those of all profiles. */
};

/* Returns STATUS_ENOVERSION if there is no such score or version, and STATUS_EARGUMENT if the direction is missing. */
int best_score_find(const json_t *report, const struct best_request *request, struct best *ret_best,
		    struct reason *reason);

/* Returns an object that maps the name of each best version on disk to one of its metrics, or NULL without memory. */
json_t *best_score_versions(const json_t *report);

/* Returns the best score that only abandoned steps have, if it is better than the run's, or NULL. */
const json_t *best_score_abandoned(const json_t *report, const char *metric);
