/*
 * Finds the name that each node's daemon has for a version.
 *
 * The names differ only for an archived run, because each daemon assigns its own run ids. The user gives the first
 * daemon's id, and the other daemons' runs are recognized by their marks (join/shard.h).
 */
#pragma once

#include "client/connection/client.h"

struct node_name {
	char text[MODEL_NAME_BYTES_MAX + 1]; /* This is empty if the daemon does not have the version. */
};

/*
 * Takes a `view` request for the first daemon, and writes every daemon's name for that version to ret_names, which
 * needs an element for each. Returns 0, or a daemon's error.
 */
int node_names_find(struct emad_client *client, const struct request *request, int64_t deadline_ms,
		    struct node_name *ret_names, struct reason *reason);

/* Returns whether a name has the form of a version that is kept for its score, such as "run42/net@1000". */
bool node_name_is_kept(const char *name);
