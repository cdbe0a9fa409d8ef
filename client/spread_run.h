/*
 * Treats a run that a job has spread over a shared state directory (stored/shared_home.h) as one run.
 *
 * This applies only to a client that has found its per-user daemon by itself. That daemon has node 0's shard, and so
 * knows which run has the name: what the other nodes' directories have may be left over from an earlier one.
 */
#pragma once

#include "client/connection/client.h"
#include "client/files/json_slice.h"
#include "client/stored/shared_home.h"

/* As shared_home_init, for the client's state directory. With any other client, the result is empty. */
int spread_home_init(struct shared_home *home, const struct emad_client *client);

/* The row of a model in the result of a list request, or an empty slice. */
struct json_slice spread_row_find(const char *list, const char *model);

/* Whether a view has only one node's shard. */
bool spread_view_is_shard(struct emad_view *view);

struct spread {
	bool is_sharded;  /* its newest version is */
	bool is_joinable; /* stored_run_open finds this run, and it has or may have shards in the nodes' directories */
};

/* Describes the current run of a name. The daemon is asked only if a node's directory has the name. */
int spread_find(struct emad_client *client, const struct shared_home *home, const char *model, int timeout_ms,
		struct spread *ret_spread, struct reason *reason);
