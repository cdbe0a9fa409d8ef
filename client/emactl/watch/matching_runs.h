/*
 * Waits for the versions of all runs that match a pattern, for `watch --all`.
 *
 * The runs that are training take turns, and all have their backlog from the start. The others are opened one after the
 * other, and not at all if the daemon's list says that they have the scores.
 */
#pragma once

#include "client/emactl/watch/version_wait.h"

#include <sys/queue.h>

struct matching_runs {
	struct version_wait *pattern; /* borrowed; as version_wait_begin has left it */
	uint64_t every, until;
	TAILQ_HEAD(matching_run_list, matching_run) open; /* owned; the one whose turn is next comes first */
	json_t *queued;       /* owned; the rows of runs without a trainer that are yet to be opened */
	json_t *known;        /* owned; by name: true while a run is open, then its last_update_us */
	int64_t list_due_ms;  /* 0: the runs have never been listed */
	int64_t match_due_ms; /* until when a first match is waited for */
};

void matching_runs_init(struct matching_runs *runs, struct version_wait *pattern, uint64_t every, uint64_t until);
void matching_runs_finish(struct matching_runs *runs);

/* As version_wait_next. *ret_versions: of the run that the view is of, until the next call. */
int matching_runs_next(struct matching_runs *runs, struct version_wait **ret_versions, struct emad_view **ret_view);
