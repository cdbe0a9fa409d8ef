/*
 * The link by which a job stands in a queue of the host's threads (daemon/io/common/work_queue.h). It is a member of the job, so that
 * submitting allocates nothing and cannot fail.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <sys/queue.h>

struct work {
	TAILQ_ENTRY(work) link;
	/* Called on a thread of the queue. True: the work is returned by work_queue_take. False: the queue forgets it. */
	bool (*run)(void *context, struct work *work);
	const char *key; /* work with equal keys runs in the order of submission; NULL: in any order */
	bool is_bulk;    /* it may take minutes, and is not worth a thread of its own */
};

/* The job of that type whose member `work` this is. */
#define WORK_OWNER(pointer, type) ((type *)(void *)((char *)(pointer) - offsetof(type, work)))
