/*
 * Leases the same step of a model at the daemons of all nodes.
 *
 * The daemons do not communicate, so the client first asks each for its newest version. If the steps differ, it asks
 * the lagging daemons for the highest step, which they should publish soon. If that fails, it asks the others for the
 * lowest step, which they may still have.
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
	struct node_lease *items; /* owned; in the order of the shards */
	struct shard *shards;     /* owned; each shard borrows its `contents` from its lease */
	uint32_t count;
	/* These are the first daemon's metadata, with the earliest published_us of all daemons. */
	struct emad_view_info facts;
	struct emad_score identity; /* This identifies the version at the first daemon. */
};

/*
 * Leases the shards of the version that `request`, from view_request, asks for. The caller calls node_leases_close even
 * on failure.
 *
 * Returns 0, STATUS_EMANIFEST if a shard is missing or belongs to another run or launch, STATUS_ETIMEOUT if the daemons
 * reach no common step, or a daemon's own error.
 */
int node_leases_open(struct node_leases *leases, struct emad_client *client, const struct request *request,
		     int timeout_ms, struct warnings *warnings, struct reason *reason);
void node_leases_close(struct node_leases *leases);

/* Reads from one leased shard, and renews the other leases. Its `context` is the struct node_leases. */
shard_reader node_leases_read;
