/*
 * The event loop. Each time before it sleeps, it sets the timer for what is due next, ends when a stopping service has
 * nothing left to do, opens the sockets when recovery is over, adjusts the number of workers, and does a block of a
 * small update itself.
 */
#pragma once

#include "daemon/daemon.h"

/* Makes the loop with its timers, signals and threads; the service comes later. 0 or a code of libuv. */
int loop_init(struct daemon *daemon);

/* Has the loop do all this before it sleeps, from now on. */
void loop_start(struct daemon *daemon);

/* Opens the sockets once the models are recovered. If the keeper gives up, it saves the models instead. */
void loop_serve(struct daemon *daemon);
