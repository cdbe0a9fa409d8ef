/*
 * A client of several nodes: one that was opened with a list of urls, or with state directories. It has no link of its
 * own, so it refuses every request. Only the calls that can speak for the whole model look at its nodes.
 */
#pragma once

#include "client/connection/client.h"

/* Whether the client reads a list of daemons, or state directories. */
bool client_joins(const struct emad_client *client);

/* The first daemon of a list; any other client, and NULL, is returned as it is. */
struct emad_client *client_first_node(struct emad_client *client);

/* The error of a request that such a client cannot send. */
int nodes_refuse(const struct emad_client *client, struct reason *reason);

typedef int node_task(struct emad_client *node, uint32_t index, void *context, struct reason *reason);

/*
 * Runs a task for each daemon from index `first` on, all at the same time. If some fail, the error names one of them,
 * by preference one that waiting would not cure.
 */
int nodes_ask(struct emad_client *client, uint32_t first, node_task *task, void *context, struct reason *reason);

/* Puts the daemon's url in front of a failure's text. Returns code. */
int node_failure(const struct emad_client *node, int code, const struct reason *cause, struct reason *reason);
