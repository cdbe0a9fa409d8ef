/*
 * Deadlines for libraries that may hang: NNG is known to deadlock when it closes, and to wait for ever when it cannot make a thread.
 * When a deadline is over, the process ends wherever it is.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

/* Bounds all that comes after the loop. A signal that comes meanwhile shortens the time. error: what daemon_run will return. */
void deadline_end(int error, bool hurried);

/* Bounds the time in which a daemon that could not start closes what it has begun. */
void deadline_failure(void);

/* Bounds the making of sockets. To be called before and after. */
void deadline_sockets(bool begins);

/* How long the end may take at most, in milliseconds. */
uint32_t deadline_end_ms(void);
