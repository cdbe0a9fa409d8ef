/*
 * See work_queue.h.
 */
#include "daemon/io/common/work_queue.h"

#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "daemon/io/common/condition.h"

TAILQ_HEAD(work_list, work);

struct thread {
	struct work_queue *queue; /* NULL: there is no thread in this place */
	const char *key;          /* of the work that it runs */
	const char *paused_key;   /* of the work that has yielded to that */
};

struct work_queue {
	struct work_queue_options options;
	pthread_mutex_t lock; /* guards all below */
	pthread_cond_t changed;
	struct thread threads[1 + WORK_QUEUE_HELPER_COUNT_MAX]; /* the first is the resident one */
	struct work_list queued, finished;
	uint32_t queued_count, thread_count, busy_count;
	bool is_hastened;
	bool lacks_helper; /* the last one could not be created */
	enum { QUEUE_OPEN, QUEUE_STOPPING, QUEUE_ABANDONED /* its last thread frees it */ } state;
};

static bool is_same_key(const char *a, const char *b)
{
	return a && b && strcmp(a, b) == 0;
}

static bool is_key_running(const struct work_queue *queue, const char *key)
{
	for (uint32_t i = 0; i <= queue->options.helper_count_max; i++)
		if (is_same_key(queue->threads[i].key, key) || is_same_key(queue->threads[i].paused_key, key))
			return true;
	return false;
}

/*
 * The next work for a thread, or NULL. Work never overtakes earlier work of its key: that is returned instead, bulk or
 * not.
 */
static struct work *work_next(const struct work_queue *queue, bool is_helper)
{
	struct work *wanted, *first;

	TAILQ_FOREACH (wanted, &queue->queued, link) {
		if ((is_helper && wanted->is_bulk && !queue->is_hastened) || is_key_running(queue, wanted->key))
			continue;
		TAILQ_FOREACH (first, &queue->queued, link)
			if (first == wanted || is_same_key(first->key, wanted->key))
				return first;
	}
	return NULL;
}

/* Called with the lock, which is released meanwhile. */
static void work_run(struct work_queue *queue, struct thread *thread, struct work *work)
{
	const bool returns = work->done != NULL;

	TAILQ_REMOVE(&queue->queued, work, link);
	queue->queued_count--;
	queue->busy_count++;
	thread->key = work->key;
	pthread_mutex_unlock(&queue->lock);
	work->run(queue->options.context, work);
	pthread_mutex_lock(&queue->lock);
	thread->key = NULL;
	queue->busy_count--;
	if (returns)
		TAILQ_INSERT_TAIL(&queue->finished, work, link);
	/* Under the lock, so that no thread wakes the loop after work_queue_stop has returned. */
	if (returns && queue->state == QUEUE_OPEN)
		queue->options.wake(queue->options.wake_context);
	pthread_cond_broadcast(&queue->changed);
}

static void queue_free(struct work_queue *queue)
{
	struct work *work;

	TAILQ_CONCAT(&queue->finished, &queue->queued, link);
	while ((work = TAILQ_FIRST(&queue->finished))) {
		TAILQ_REMOVE(&queue->finished, work, link);
		if (work->drop)
			work->drop(queue->options.context, work);
	}
	pthread_cond_destroy(&queue->changed);
	pthread_mutex_destroy(&queue->lock);
	free(queue);
}

static void *thread_run(void *argument)
{
	struct thread *thread = argument;
	struct work_queue *queue = thread->queue;
	const struct work_queue_options *options = &queue->options;
	const bool is_helper = thread != queue->threads;
	bool has_idle_work = false, is_last;

	(void)pthread_setname_np(pthread_self(), is_helper ? options->helper_name : options->name);
	if (!is_helper && options->niceness != 0)
		(void)setpriority(PRIO_PROCESS, (id_t)gettid(), options->niceness);
	pthread_mutex_lock(&queue->lock);
	while (queue->state != QUEUE_ABANDONED) {
		struct work *work = work_next(queue, is_helper);

		if (work) {
			work_run(queue, thread, work);
			has_idle_work = options->idle != NULL;
		} else if (is_helper || (queue->state == QUEUE_STOPPING && queue->queued_count == 0)) {
			break;
		} else if (has_idle_work) {
			pthread_mutex_unlock(&queue->lock);
			has_idle_work = options->idle(options->context);
			pthread_mutex_lock(&queue->lock);
		} else {
			pthread_cond_wait(&queue->changed, &queue->lock);
		}
	}
	thread->queue = NULL;
	is_last = --queue->thread_count == 0 && queue->state == QUEUE_ABANDONED;
	pthread_cond_broadcast(&queue->changed);
	pthread_mutex_unlock(&queue->lock);
	if (is_last)
		queue_free(queue);
	return NULL;
}

/* Called with the lock. */
static int thread_start(struct work_queue *queue, struct thread *thread)
{
	sigset_t all, before;
	pthread_t id;
	int error;

	thread->queue = queue;
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	error = pthread_create(&id, NULL, thread_run, thread);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	if (error) {
		thread->queue = NULL;
		return -error;
	}
	pthread_detach(id);
	queue->thread_count++;
	return 0;
}

/* Starts a helper if there is more work than idle threads, and some of it is for a helper. Called with the lock. */
static void helper_start(struct work_queue *queue)
{
	uint32_t i = 1;

	while (i <= queue->options.helper_count_max && queue->threads[i].queue)
		i++;
	queue->lacks_helper = i <= queue->options.helper_count_max &&
			      queue->queued_count > queue->thread_count - queue->busy_count && work_next(queue, true) &&
			      thread_start(queue, &queue->threads[i]) != 0;
}

int work_queue_start(const struct work_queue_options *options, struct work_queue **ret_queue)
{
	struct work_queue *queue = calloc(1, sizeof *queue);
	int code;

	assert(options->helper_count_max <= WORK_QUEUE_HELPER_COUNT_MAX);
	if (!queue)
		return -ENOMEM;
	queue->options = *options;
	TAILQ_INIT(&queue->queued);
	TAILQ_INIT(&queue->finished);
	pthread_mutex_init(&queue->lock, NULL);
	condition_init(&queue->changed);
	pthread_mutex_lock(&queue->lock);
	code = options->name ? thread_start(queue, queue->threads) : 0;
	pthread_mutex_unlock(&queue->lock);
	if (code)
		queue_free(queue);
	else
		*ret_queue = queue;
	return code;
}

void work_queue_submit(struct work_queue *queue, struct work *work)
{
	pthread_mutex_lock(&queue->lock);
	TAILQ_INSERT_TAIL(&queue->queued, work, link);
	queue->queued_count++;
	if (!work->is_bulk || queue->is_hastened)
		helper_start(queue);
	pthread_cond_broadcast(&queue->changed);
	pthread_mutex_unlock(&queue->lock);
}

/* The first urgent work that the thread with this key may run. */
static struct work *first_urgent(const struct work_queue *queue, const char *key)
{
	struct work *work;

	TAILQ_FOREACH (work, &queue->queued, link)
		if (work->is_urgent && (is_same_key(work->key, key) || !is_key_running(queue, work->key)))
			return work;
	return NULL;
}

bool work_queue_yield(struct work_queue *queue, const struct work *running)
{
	struct thread *thread = queue->threads;
	bool has_yielded = false;

	pthread_mutex_lock(&queue->lock);
	while (thread->key != running->key)
		thread++;
	/* The count ends the pause even if urgent work keeps coming. */
	for (uint32_t left = queue->queued_count; left > 0 && queue->state == QUEUE_OPEN; left--) {
		struct work *work = first_urgent(queue, running->key);

		if (!work)
			break;
		thread->paused_key = running->key;
		work_run(queue, thread, work);
		has_yielded = true;
	}
	thread->key = running->key;
	thread->paused_key = NULL;
	pthread_mutex_unlock(&queue->lock);
	return has_yielded;
}

void work_queue_poll(struct work_queue *queue, void *context)
{
	struct work *work;

	do {
		pthread_mutex_lock(&queue->lock);
		work = TAILQ_FIRST(&queue->finished);
		if (work)
			TAILQ_REMOVE(&queue->finished, work, link);
		/*
		 * Other work may have waited for this one's key. A helper that the resident thread started would be as
		 * nice as it.
		 */
		if (work || queue->lacks_helper)
			helper_start(queue);
		pthread_mutex_unlock(&queue->lock);
		if (work)
			work->done(context, work);
	} while (work);
}

void work_queue_hasten(struct work_queue *queue)
{
	pthread_mutex_lock(&queue->lock);
	queue->is_hastened = true;
	for (uint32_t i = 0; i < queue->options.helper_count_max; i++)
		helper_start(queue);
	pthread_mutex_unlock(&queue->lock);
}

void work_queue_wait(struct work_queue *queue, uint32_t timeout_ms)
{
	const struct timespec deadline = condition_deadline(timeout_ms);

	pthread_mutex_lock(&queue->lock);
	while (queue->queued_count + queue->busy_count > 0 &&
	       pthread_cond_timedwait(&queue->changed, &queue->lock, &deadline) == 0)
		;
	pthread_mutex_unlock(&queue->lock);
}

bool work_queue_stop(struct work_queue *queue, uint32_t timeout_ms)
{
	const struct timespec deadline = condition_deadline(timeout_ms);
	bool has_ended;

	pthread_mutex_lock(&queue->lock);
	queue->state = QUEUE_STOPPING;
	pthread_cond_broadcast(&queue->changed);
	while (queue->thread_count > 0 && pthread_cond_timedwait(&queue->changed, &queue->lock, &deadline) == 0)
		;
	has_ended = queue->thread_count == 0;
	queue->state = QUEUE_ABANDONED;
	pthread_cond_broadcast(&queue->changed);
	pthread_mutex_unlock(&queue->lock);
	if (has_ended)
		queue_free(queue);
	return has_ended;
}
