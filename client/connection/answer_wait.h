/*
 * Waits for the answer to the calling thread's request in ticks, so that a slow answer starts the watch for signals
 * (interrupt.h) and can be given up. A prompt answer costs no system call for either.
 */
#pragma once

#include <poll.h>
#include <stdbool.h>
#include <stdint.h>

enum { ANSWER_TICK_MS = 250 };

/* Returns false to stop waiting. It may send requests of its own. */
typedef bool answer_tick_hook(void *context);

/* Must enclose each attempt to exchange a request. */
void answer_wait_begin(bool watches_signals);
void answer_wait_end(void);

/* Sets the function that the calling thread's ticks call. NULL: none. */
void answer_wait_hook(answer_tick_hook *on_tick, void *context);

/* To be called every ANSWER_TICK_MS while a request is unanswered. False: stop waiting for it. */
bool answer_wait_tick(void);

/* As poll(2) for one descriptor, with ticks and without EINTR. At the deadline it still waits a millisecond. */
int answer_wait_poll(struct pollfd *awaited, int64_t deadline_ms);
