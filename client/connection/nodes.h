/*
 * Supports a client that was opened with a list of URLs, or with state directories.
 *
 * Such a client has no connection of its own, so it refuses ordinary requests. Only the calls that can combine the
 * answers for the whole model, such as views and scores, use its nodes.
 */
#pragma once

#include "client/connection/client.h"

/* Returns whether the client reads a list of daemons, or state directories. */
bool client_joins(const struct emad_client *client);

/* Returns the client of the first daemon in a list. Any other client, and NULL, is returned unchanged. */
struct emad_client *client_first_node(struct emad_client *client);

/* Explains that a request needs a single daemon, which this client does not have. Returns STATUS_EARGUMENT. */
int nodes_refuse(const struct emad_client *client, struct reason *reason);

typedef int node_task(struct emad_client *node, uint32_t index, void *context, struct reason *reason);

/*
 * Runs `task` in parallel for each daemon from index `first` on. Returns 0, or the error of one daemon that has failed.
 * It prefers an error that waiting would not cure, so that the caller does not retry in vain.
 */
int nodes_ask(struct emad_client *client, uint32_t first, node_task *task, void *context, struct reason *reason);

/* Copies `cause` into `reason`, and adds the daemon's URL unless the text has it. Returns `code`. */
int node_failure(const struct emad_client *node, int code, const struct reason *cause, struct reason *reason);
