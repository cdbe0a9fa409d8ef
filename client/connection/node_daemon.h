/*
 * The per-user daemons of a sharded job whose nodes share a state directory.
 *
 * Only one daemon at a time may write a name in a state directory. So the job's first node uses the directory itself,
 * and node N uses DIRECTORY/node-N, which the url "node://N" selects. This is a property of one client and not of the
 * process, because the job's other EMAs, and the runs that it only reads, stay in the directory itself.
 */
#pragma once

#include "client/connection/own_daemon.h"

/* Finds the daemon of a node's directory on this host, and starts it if necessary. Fails as daemon_start does. */
int node_daemon_start(uint32_t node, struct own_daemon *ret_own, struct reason *reason);

/* Returns the highest node number that this process has passed to node_daemon_start, or 0. */
uint32_t node_daemon_last(void);

/*
 * Leaves a link to a node's daemon in the runtime directory of this job's default daemon, so that the job's default
 * clients on this host reach the live shard (route.h). If that fails, they read checkpoints.
 */
void node_daemon_link(const char *node_runtime_dir);

/* Reads the link that node_daemon_link has left, whose daemon may have exited. Returns false if there is no link. */
bool node_daemon_follow(const char *runtime_dir, char ret_dir[RUNTIME_DIR_BYTES]);
