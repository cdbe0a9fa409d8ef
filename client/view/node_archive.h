/*
 * The names under which the daemons of several nodes have a version. They differ only for an archived run, because each
 * daemon has its own ids. The user gives that of the first daemon, and the others are found by their marks.
 */
#pragma once

#include "client/connection/client.h"

struct node_name {
	char text[MODEL_NAME_BYTES_MAX + 1]; /* empty: the daemon does not have it */
};

/* request: for `view` at the first daemon. ret_names has an element for each daemon. */
int node_names_find(struct emad_client *client, const struct request *request, int64_t deadline_ms,
		    struct node_name *ret_names, struct reason *reason);

/* Whether a name is that of a version that is kept for its score: "run42/net@1000". */
bool node_name_is_kept(const char *name);
