/*
 * The end of a process that uses the user's own daemon: see emad_daemon_leave in emad.h.
 */
#pragma once

#include <stdint.h>

/*
 * If this process has written through its own daemon, waits until the runs without a trainer are on disk and their
 * claims are released. A job's daemon is killed with the job, and the next job would wait for its claims to expire.
 */
int daemon_leave_names(int timeout_ms);

/* As emad_daemon_leave, for the daemon of one node's directory (connection/node_daemon.h). */
int daemon_leave_node(uint32_t node, int timeout_ms);
