/*
 * An asynchronous operation of NNG: it ends on one of NNG's threads, which puts it into a list and wakes the loop; the loop
 * takes it out and goes on with it. The transport's only file that includes NNG's headers.
 */
#pragma once

#include <nng/nng.h>
#include <nng/supplemental/tls/tls.h>
#include <nng/supplemental/util/platform.h>
#include <pthread.h>
#include <stdbool.h>

#include "daemon/core/common/list.h"

struct pending {
	TAILQ_ENTRY(pending) link; /* guarded by the list's lock */
	struct pending_list *list;
	nng_aio *aio;   /* owned */
	bool under_way; /* loop thread: it has begun, and the loop has not looked at its result */
	/* The loop thread calls this when the operation has ended. */
	void (*ended)(struct pending *pending);
};

/* Operations that have ended. */
struct pending_list {
	pthread_mutex_t lock;
	TAILQ_HEAD(pendings, pending) ended; /* guarded by lock; oldest first */
	bool silent;             /* guarded by lock: `wake` is not called, the loop looks by itself */
	void (*wake)(void *context);
	void *wake_context;
};

void pending_list_init(struct pending_list *list, void (*wake)(void *context), void *context);
void pending_list_finish(struct pending_list *list);

/* Has `wake` not called any more: what it wakes may soon be gone. */
void pending_list_silence(struct pending_list *list);

/* Calls `ended` for each operation that has ended by now; one that ends meanwhile wakes the loop again. Loop thread. */
void pending_list_poll(struct pending_list *list);

/* NNG's threads call callback with argument. It calls pending_end, or begins another operation. Returns one of NNG's codes. */
int pending_init(struct pending *pending, struct pending_list *list, void (*callback)(void *argument),
                   void *argument);

/* Waits until the operation has ended, and frees it. */
void pending_finish(struct pending *pending);

/* Hands an operation that has ended to the loop. NNG's threads call this. */
void pending_end(struct pending *pending);

/* Makes one of our codes of one of NNG's. Nobody else does. */
int pending_error(int code);
