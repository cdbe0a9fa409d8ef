/*
 * The daemon's threads: the maker of memory, the workers, and the one that writes files. When they have done something, they wake the loop,
 * which hands it to the service.
 */
#pragma once

#include "daemon/daemon.h"

/* Sets up what wakes the loop. The loop must be there. -errno. */
int threads_init(struct daemon *daemon);

int threads_start(struct daemon *daemon, struct reason *reason);

/* Hands all the memory that earlier daemons have left to the service. */
int threads_recover_memory(struct daemon *daemon, struct reason *reason);

/* Ends the threads, and with them the service, whose memory they use. Call it also if only some have started. */
void threads_stop(struct daemon *daemon, uint32_t timeout_ms);

/* Wakes the loop, so that it looks what the threads have done. Any thread. */
void threads_wake(void *daemon);
