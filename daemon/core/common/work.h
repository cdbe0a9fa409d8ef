/*
 * The link by which a job stands in a queue of the host's threads (daemon/io/common/work_queue.h). It is a member of
 * the job, so that submitting allocates nothing and cannot fail.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <sys/queue.h>

struct work {
	TAILQ_ENTRY(work) link;
	void (*run)(void *context, struct work *work); /* on a thread of the queue */
	/*
	 * Called by work_queue_poll after the run. NULL: the queue forgets the work, which `run` may free or submit
	 * again.
	 */
	void (*done)(void *context, struct work *work);
	void (*drop)(void *context,
		     struct work *work); /* frees work that a stopped queue still has, on any thread; or NULL */
	const char *key; /* work with equal keys runs one by one, in the order of submission; NULL: in any order */
	bool is_bulk;    /* it may take minutes, and waits for the resident thread */
	bool is_urgent;  /* it overtakes all other work, even of its key, at a work_queue_yield */
};

/* The job of that type whose member `work` this is. */
#define WORK_OWNER(pointer, type) ((type *)(void *)((char *)(pointer)-offsetof(type, work)))
