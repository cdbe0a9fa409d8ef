/*
 * Leases the same step of a model at the daemons of all nodes.
 *
 * The daemons know nothing of each other, so each is asked for its newest version. If these are of several steps, those
 * behind are asked for the highest, which they are about to publish. If they do not, those ahead are asked for the
 * lowest, which they may still have.
 */
#pragma once

#include "client/join/shard.h"
#include "client/view/remote_view.h"

struct node_lease {
	struct emad_client *node;   /* borrowed */
	struct remote_lease *lease; /* owned */
	int64_t used_ms;
};

struct node_leases {
	struct node_lease *items; /* owned, like the next member; in the order of the shards */
	struct shard *shards;     /* their contents belong to the leases */
	uint32_t count;
	struct emad_view_info facts; /* of the first daemon in the list, but with the earliest published_us of all */
	struct emad_score identity;  /* the version as that daemon names it */
};

/*
 * request: for `view`, from view_request. STATUS_EMANIFEST: a shard is missing, or is of another run or launch.
 * STATUS_ETIMEOUT: there was no common step. Call node_leases_close in any case.
 */
int node_leases_open(struct node_leases *leases, struct emad_client *client, const struct request *request,
		     int timeout_ms, struct warnings *warnings, struct reason *reason);
void node_leases_close(struct node_leases *leases);

/* Its context is the struct node_leases. */
shard_reader node_leases_read;
