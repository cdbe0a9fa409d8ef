/*
 * A work queue: threads that make the calls which may block, so that the loop never does. Disk jobs, shared memory, the
 * log, notifications to systemd and look-ups of users each have one. A call that never returns holds up neither the
 * loop nor the daemon's end, which leaves its thread behind.
 *
 *     work_queue_submit -> (a thread) run -> wake -> (the loop) work_queue_poll: done
 *
 * A queue may have a resident thread, which takes all work in order. Helper threads start when work that is not bulk
 * would have to wait, and end when there is none. No thread receives signals.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/common/work.h"

enum { WORK_QUEUE_HELPER_COUNT_MAX = 16 };

struct work_queue;

struct work_queue_options {
	const char *name, *helper_name; /* of the threads, 15 bytes at most. name NULL: there is no resident thread */
	int niceness;                   /* of the resident thread */
	uint32_t helper_count_max;
	void *context; /* for `run`, `drop` and `idle` */
	/* Called by the resident thread when it has no work, for as long as it returns true; or NULL. */
	bool (*idle)(void *context);
	/* Called by any thread when work_queue_poll has something to do. NULL: no work has a `done`. */
	void (*wake)(void *wake_context);
	void *wake_context;
};

/* -ENOMEM, or why the resident thread cannot be created. */
int work_queue_start(const struct work_queue_options *options, struct work_queue **ret_queue);

/*
 * Never blocks or fails. If no helper can be created, the work waits for a thread or the next work_queue_poll. Any
 * thread.
 */
void work_queue_submit(struct work_queue *queue, struct work *work);

/* Lets running work that has a key, and is not urgent itself, pause for the urgent work. False: there was none. */
bool work_queue_yield(struct work_queue *queue, const struct work *running);

/* Calls `done`, with that context, for all work that has run. */
void work_queue_poll(struct work_queue *queue, void *context);

/* From now on helpers take bulk work too. */
void work_queue_hasten(struct work_queue *queue);

/* Waits until all work has run, but no longer than timeout_ms. */
void work_queue_wait(struct work_queue *queue, uint32_t timeout_ms);

/*
 * Runs what is queued, drops what has not been polled, and frees the queue. False if a thread is still busy after
 * timeout_ms: then work that has not begun is dropped too, `wake` is not called again, and the caller must leave alone
 * what running work uses.
 */
bool work_queue_stop(struct work_queue *queue, uint32_t timeout_ms);
