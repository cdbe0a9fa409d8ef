/*
 * Waiting with a deadline, and threads that get none of the host program's signals.
 *
 * Deadlines are points on the monotonic clock in milliseconds. Every call turns its timeout into a deadline at its start and
 * hands that down, so that several waits inside one call share the time.
 */
#pragma once

#include <pthread.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>

/* How much longer than the caller's timeout the library waits for the daemon's own answer "timeout". */
enum { WAIT_MARGIN_MS = 1000 };

int64_t wait_now_ms(void);
uint64_t wait_now_us(void);

/* The deadline of a call that waits as long as the daemon makes progress (patience.h). Margins may be added to it. */
#define WAIT_NEVER (INT64_MAX / 2)

/* The deadline in timeout_ms. Negative: WAIT_NEVER. */
int64_t wait_deadline(int timeout_ms);
bool wait_is_never(int64_t deadline_ms);

/* Milliseconds until the deadline, 0 when it has passed; never more than INT_MAX. */
int wait_left_ms(int64_t deadline_ms);

/* Waits a moment between two attempts. False: the deadline has passed, and there is no other attempt. */
bool wait_between(int64_t deadline_ms);

/* A condition variable on the monotonic clock. -errno. */
int wait_condition_init(pthread_cond_t *condition);

/* Waits until the condition is signalled. 0, or -ETIMEDOUT. Wake-ups without a cause also return 0. */
int wait_condition(pthread_cond_t *condition, pthread_mutex_t *lock, int64_t deadline_ms);

/*
 * Blocks every signal in the calling thread, so that threads created meanwhile inherit the mask: signals are the
 * business of the host program's own threads. Faults stay deliverable.
 */
void wait_signals_block(sigset_t *ret_before);
void wait_signals_restore(const sigset_t *before);

/* Starts a thread with all signals blocked. -errno. */
int wait_thread_start(pthread_t *ret_thread, const char *name, void *(*run)(void *), void *argument);
