/*
 * Room for threads. If a limit on tasks lets NNG 1.5 make only some of its threads, it crashes, or hangs for ever. So before its first
 * use the daemon makes as many threads for a moment. If that fails, it can say so.
 */
#pragma once

#include <stdint.h>

#include "proto/wire/status.h"

/* Makes so many threads, with signals blocked, and ends them again. 0, or -errno with a sentence that has both numbers. */
int threads_check(uint32_t count, struct reason *reason);
