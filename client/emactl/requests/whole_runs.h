/*
 * Shows and reads a run that a job has spread over a shared state directory as one run (client/spread_run.h).
 */
#pragma once

#include "client/emactl/emactl.h"

/*
 * As emad_list_json, but each such run has one row, with the size of all nodes' files and of the whole model. If `only`
 * is not NULL, the other names' rows stay as they are.
 */
int whole_runs_list(struct emad_client *client, const char *only, int timeout_ms, char **ret_json);

/* As emad_scores_json, with the scores of all nodes. */
int whole_runs_scores(struct emad_client *client, const char *model, int timeout_ms, char **ret_json);

/*
 * Replaces *client by one of the state directories, if the daemon has only a shard of this version and they have the
 * others. Returns 0, or an exit status with the error printed.
 */
int whole_runs_reopen(const struct emactl *emactl, const char *model, struct emad_client **client);

/* After a command has not found its model: points to --from if subdirectories of the state directory have it. */
void whole_runs_note(const struct emactl *emactl);
