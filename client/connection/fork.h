/*
 * Sockets that a forked child must not keep open.
 *
 * The daemon learns that a trainer has died from the end of its connections. Close-on-exec does not cover a child that
 * never calls exec, such as a worker of Python's multiprocessing. The child cannot use them anyway (STATUS_EFORKED).
 *
 * Any thread may call these.
 */
#pragma once

#include <stdint.h>

/* Has the socket closed in every child that is forked from now on. Without memory, children keep it. */
void fork_exclude(int fd);

/* The same for the TCP connection between these ports, in network byte order. Returns its descriptor, or -1. */
int fork_exclude_tcp(uint16_t own_port, uint16_t peer_port);

/* Call it before closing a socket that was excluded. Accepts any other descriptor, too. */
void fork_forget(int fd);
