/*
 * Shows and reads a run that a job has spread over a shared state directory as one run (client/runs/spread_run.h).
 */
#pragma once

#include "client/emactl/emactl.h"

/*
 * Works like emad_list_json, but gives a multi-node run one row, with the disk usage of all nodes and the size of the
 * whole model. If `only` is not NULL, it changes only the row of that name.
 */
int whole_runs_list(struct emad_client *client, const char *only, int timeout_ms, char **ret_json);

/*
 * Replaces *client with a client that reads the state directories, if the daemon has only one shard of the version.
 * Returns 0, or prints an error and returns an exit status.
 */
int whole_runs_reopen(const struct emactl *emactl, const char *model, struct emad_client **client);

/* Suggests --from if a command has not found its model, but subdirectories of the state directory have it. */
void whole_runs_note(const struct emactl *emactl);
