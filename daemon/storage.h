/*
 * Opens the state directory at the start, and tells the service when its path leads to another mount.
 */
#pragma once

#include "daemon/daemon.h"

/* Logs what the file system lacks. Fails as state_directory_open does. Does nothing without a state directory. */
int storage_open(struct daemon *daemon, struct reason *reason);

/* Needs the service. */
void storage_watch(struct daemon *daemon);

/* Releases the claims and the lock. Call it when no disk job runs any more. */
void storage_close(struct daemon *daemon);

/* Call it after the loop's handles are closed. */
void storage_finish(struct daemon *daemon);
