/*
 * Notices SIGINT and SIGTERM during a long wait, also if the program's handler only sets a flag.
 *
 * EINTR cannot do that: any thread may get the signal, and every other signal causes it too. So for as long as a thread
 * watches, a handler of the library stands in front of the program's, notes the time, and calls it. Signals that are
 * ignored, or that end the process, stay as they are.
 */
#pragma once

#include <stdint.h>

/* Calls may nest and overlap, in any threads. */
void interrupt_watch_begin(void);
void interrupt_watch_end(void);

/* When the latest signal was noticed, as wait_now_ms. 0: never. */
int64_t interrupt_latest_ms(void);
