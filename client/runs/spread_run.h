/*
 * Treats the files that a multi-node job has in a shared state directory (stored/shared_home.h) as one run.
 *
 * This applies only to a client that has found its per-user daemon automatically. That daemon has node 0's shard, and
 * decides which run is current, because the other nodes' directories may have files of an earlier run.
 */
#pragma once

#include "client/connection/client.h"
#include "client/stored/shared_home.h"

/*
 * Calls shared_home_init for the state directory of the client's per-user daemon. If the client uses another daemon,
 * *home stays empty. Returns 0 or -ENOMEM.
 */
int spread_home_init(struct shared_home *home, const struct emad_client *client);

/* Returns whether a view has only one node's shard. */
bool spread_view_is_shard(struct emad_view *view);

struct spread {
	bool is_sharded;  /* The run's newest version is sharded over nodes. */
	bool is_joinable; /* stored_run_open finds this run, and the nodes' directories may have shards of it. */
};

/* Describes the current run of a name. The daemon is asked only if a node's directory has the name. */
int spread_find(struct emad_client *client, const struct shared_home *home, const char *model, int timeout_ms,
		struct spread *ret_spread, struct reason *reason);
