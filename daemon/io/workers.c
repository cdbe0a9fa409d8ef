/*
 * The worker threads. See workers.h.
 */
#include "daemon/io/workers.h"

#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>

/* By how much a model that was idle is served ahead of others, as block_cost counts: 16 blocks of one profile. */
enum { SERVED_AHEAD = 16 * 3 * PLAN_BLOCK_PARTS };

/* The cost of a part of an update's decays, which moves nothing and takes as long as ten blocks of one profile. */
enum { DECAYS_COST = 10 * 3 * PLAN_BLOCK_PARTS };

/* The cost of the largest block that the loop does itself: one of two profiles, which moves 5 MiB, or 10 of doubles. */
enum { HELP_COST_MAX = (1 + 2 * 2) * PLAN_BLOCK_PARTS };

TAILQ_HEAD(apply_list, apply);

struct workers {
	pthread_mutex_t lock;
	pthread_cond_t cond;
	pthread_cond_t parked; /* the threads beyond allowed_count wait here */
	struct apply_list queue; /* guarded by lock; updates that may have blocks left */
	struct apply_list done;  /* guarded by lock */
	uint64_t served;         /* guarded by lock; how much the model of the latest block had been served before that block */
	_Atomic uint32_t queued_count; /* in the queue; written with lock */
	bool stopping;                 /* guarded by lock */
	bool has_come;                 /* loop thread: an update has come since the last workers_help */
	_Atomic uint32_t pulse;     /* number of the latest sign of life that was asked for; written with lock */
	uint32_t pulse_given_count; /* guarded by lock; so many workers have given it */
	bool pulse_ended;           /* guarded by lock; the loop knows that all have given it */
	void (*wake)(void *context);
	void *wake_context;
	_Atomic uint32_t allowed_count; /* the threads with a lower index take blocks; written with lock */
	uint32_t index_next;            /* guarded by lock; of the thread that starts next */
	uint32_t thread_count;          /* written with lock, by the loop thread */
	uint32_t thread_count_max;      /* loop thread; lowered when no more threads can be made */
	pthread_t threads[WORKERS_COUNT_MAX];
};

static void queue_remove(struct workers *workers, struct apply *apply)
{
	TAILQ_REMOVE(&workers->queue, apply, link);
	apply->queued = false;
	workers->queued_count--;
}

/* A block's cost, by its size: the snapshot is read, each profile's shadow read and written. */
static uint64_t block_cost(const struct apply *apply)
{
	switch (apply->pass) {
	case PASS_WEIGHTS:
		break;
	case PASS_DECAYS:
		return DECAYS_COST;
	case PASS_COPY:
		return PLAN_BLOCK_PARTS * (1 + 2); /* a model without trainers has no plan */
	}
	return apply->plan->block_parts * (1 + 2 * (uint64_t)apply->plan->geometry->profile_count);
}

/*
 * Chooses the update whose block is next: that of the model that has been served least, as in start-time fair queueing
 * (Goyal, Vin and Cheng, 1996): `served` is their virtual time. With the lock.
 */
static struct apply *queue_next(struct workers *workers)
{
	struct apply *least = NULL;

	TAILQ_EACH (apply, &workers->queue, link) {
		/* However long a model was idle, it is served ahead by no more than this. */
		if (apply->served + SERVED_AHEAD < workers->served)
			apply->served = workers->served - SERVED_AHEAD;
		/* All its blocks are taken: the workers that do the last ones hand the update back. */
		if (!portions_are_left(&apply->blocks))
			queue_remove(workers, apply);
		else if (!least || apply->served < least->served)
			least = apply;
	}
	if (!least)
		return NULL;
	/* A model that is alone does not go on saving up. */
	if (workers->queued_count == 1 && least->served < workers->served)
		least->served = workers->served;
	if (least->served > workers->served)
		workers->served = least->served;
	least->served += block_cost(least);
	return least;
}

/*
 * A worker leaves an update of which it has done so many blocks; the first was counted when it was chosen. The last worker to leave a
 * finished update hands it back: true. With the lock.
 */
static bool leave(struct workers *workers, struct apply *apply, uint32_t block_count)
{
	if (block_count > 1) {
		apply->served += (block_count - 1) * block_cost(apply);
		/* If no other update was under way, the common time goes on with this one. */
		if (apply->served - block_cost(apply) > workers->served)
			workers->served = apply->served - block_cost(apply);
	}
	apply->user_count--;
	if (portions_are_left(&apply->blocks))
		return false;
	if (apply->queued)
		queue_remove(workers, apply);
	if (apply->user_count > 0)
		return false;
	TAILQ_INSERT_TAIL(&workers->done, apply, link);
	return true;
}

/* Gives this worker's sign of life, if one is asked for and it has not given it. With the lock. True: it was the last one missing. */
static bool pulse_give(struct workers *workers, uint32_t *pulse_given)
{
	if (*pulse_given == workers->pulse)
		return false;
	*pulse_given = workers->pulse;
	workers->pulse_given_count++;
	return workers->pulse_given_count == workers->thread_count;
}

/*
 * Does blocks of an update until none are left, or only one if other updates are under way. Gives the sign of life in between, because
 * a large update takes longer than that may. Returns how many blocks it did.
 */
static uint32_t blocks_do(struct workers *workers, struct apply *apply, uint32_t index, uint32_t *pulse_given)
{
	uint32_t block, count = 0;
	bool wakes;

	while (portions_take(&apply->blocks, sched_getcpu(), &block)) {
		apply_block(apply, block);
		count++;
		if (atomic_load_explicit(&workers->queued_count, memory_order_relaxed) > 1)
			break;
		if (index >= atomic_load_explicit(&workers->allowed_count, memory_order_relaxed))
			break;
		if (atomic_load_explicit(&workers->pulse, memory_order_relaxed) == *pulse_given)
			continue;
		pthread_mutex_lock(&workers->lock);
		wakes = pulse_give(workers, pulse_given);
		pthread_mutex_unlock(&workers->lock);
		if (wakes)
			workers->wake(workers->wake_context);
	}
	return count;
}

static void *run(void *context)
{
	struct workers *workers = context;
	uint32_t pulse_given = 0, index;

	pthread_mutex_lock(&workers->lock);
	index = workers->index_next++;
	while (!workers->stopping) {
		const bool is_allowed = index < workers->allowed_count;
		bool wakes = pulse_give(workers, &pulse_given);
		struct apply *apply = is_allowed ? queue_next(workers) : NULL;

		if (apply) {
			uint32_t block_count;

			apply->user_count++;
			pthread_mutex_unlock(&workers->lock);
			block_count = blocks_do(workers, apply, index, &pulse_given);
			pthread_mutex_lock(&workers->lock);
			wakes |= leave(workers, apply, block_count);
		} else if (!wakes) {
			pthread_cond_wait(is_allowed ? &workers->cond : &workers->parked, &workers->lock);
		}
		if (!wakes)
			continue;
		/* Wakes the loop without the lock, because the loop takes the lock at once, perhaps on this core. */
		pthread_mutex_unlock(&workers->lock);
		workers->wake(workers->wake_context);
		pthread_mutex_lock(&workers->lock);
	}
	pthread_mutex_unlock(&workers->lock);
	return NULL;
}

/* Starts threads until there are so many. With the lock. */
static int threads_add(struct workers *workers, uint32_t count)
{
	sigset_t all, before;
	char name[32];
	int error = 0;

	/* A thread inherits the signal mask, and signals are for the loop thread alone. */
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	while (workers->thread_count < count) {
		error = pthread_create(&workers->threads[workers->thread_count], NULL, run, workers);
		if (error)
			break;
		snprintf(name, sizeof name, "emad-worker-%u", workers->thread_count);
		(void)pthread_setname_np(workers->threads[workers->thread_count], name);
		workers->thread_count++;
	}
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	return -error;
}

/* With the lock. */
static void threads_wake_all(struct workers *workers)
{
	pthread_cond_broadcast(&workers->cond);
	pthread_cond_broadcast(&workers->parked);
}

int workers_allow(struct workers *workers, uint32_t count)
{
	int code;

	assert(count > 0 && count <= WORKERS_COUNT_MAX);
	if (count > workers->thread_count_max)
		count = workers->thread_count_max;
	if (count == workers->allowed_count)
		return 0;
	pthread_mutex_lock(&workers->lock);
	code = threads_add(workers, count);
	if (code)
		count = workers->thread_count_max = workers->thread_count;
	workers->allowed_count = count;
	threads_wake_all(workers);
	pthread_mutex_unlock(&workers->lock);
	return code;
}

int workers_start(uint32_t count, void (*wake)(void *context), void *context, struct workers **ret_workers)
{
	struct workers *workers = calloc(1, sizeof *workers);
	int code;

	if (!workers)
		return -ENOMEM;
	TAILQ_INIT(&workers->queue);
	TAILQ_INIT(&workers->done);
	pthread_mutex_init(&workers->lock, NULL);
	pthread_cond_init(&workers->cond, NULL);
	pthread_cond_init(&workers->parked, NULL);
	workers->pulse_ended = true;
	workers->served = SERVED_AHEAD;
	workers->wake = wake;
	workers->wake_context = context;
	workers->thread_count_max = WORKERS_COUNT_MAX;
	code = workers_allow(workers, count);
	if (code) {
		workers_stop(workers);
		return code;
	}
	*ret_workers = workers;
	return 0;
}

void workers_stop(struct workers *workers)
{
	if (!workers)
		return;
	pthread_mutex_lock(&workers->lock);
	workers->stopping = true;
	threads_wake_all(workers);
	pthread_mutex_unlock(&workers->lock);
	for (uint32_t i = 0; i < workers->thread_count; i++)
		pthread_join(workers->threads[i], NULL);
	pthread_cond_destroy(&workers->cond);
	pthread_cond_destroy(&workers->parked);
	pthread_mutex_destroy(&workers->lock);
	free(workers);
}

/* Wakes a worker for each block, so that a small model does not wake all threads of a large host. With the lock. */
static void workers_wake(struct workers *workers, uint32_t block_count)
{
	if (block_count >= workers->allowed_count) {
		pthread_cond_broadcast(&workers->cond);
		return;
	}
	for (uint32_t i = 0; i < block_count; i++)
		pthread_cond_signal(&workers->cond);
}

void workers_submit(struct workers *workers, struct apply *apply)
{
	const uint32_t block_count = apply_block_count(apply);
	bool empty = block_count == 0, is_left;

	apply->user_count = 0;
	apply->queued = !empty;
	portions_begin(&apply->blocks, block_count);
	workers->has_come = true;
	pthread_mutex_lock(&workers->lock);
	is_left = workers->queued_count == 0 && block_count == 1 && block_cost(apply) <= HELP_COST_MAX;
	TAILQ_INSERT_TAIL(empty ? &workers->done : &workers->queue, apply, link);
	workers->queued_count += !empty;
	if (!is_left)
		workers_wake(workers, block_count);
	pthread_mutex_unlock(&workers->lock);
	if (empty)
		workers->wake(workers->wake_context);
}

void workers_help(struct workers *workers)
{
	struct apply *apply = NULL;
	uint32_t block;
	bool wakes;

	if (!workers->has_come)
		return;
	workers->has_come = false;
	pthread_mutex_lock(&workers->lock);
	if (workers->queued_count == 1 && block_cost(TAILQ_FIRST(&workers->queue)) <= HELP_COST_MAX)
		apply = queue_next(workers);
	if (apply)
		apply->user_count++;
	pthread_mutex_unlock(&workers->lock);
	if (!apply)
		return;
	if (portions_take(&apply->blocks, sched_getcpu(), &block))
		apply_block(apply, block);
	pthread_mutex_lock(&workers->lock);
	wakes = leave(workers, apply, 1);
	pthread_mutex_unlock(&workers->lock);
	if (wakes)
		workers->wake(workers->wake_context);
}

void workers_poll(struct workers *workers, void (*done)(void *context, struct apply *apply), void *context)
{
	struct apply_list finished = TAILQ_HEAD_INITIALIZER(finished);

	pthread_mutex_lock(&workers->lock);
	TAILQ_CONCAT(&finished, &workers->done, link);
	pthread_mutex_unlock(&workers->lock);
	TAILQ_EACH (apply, &finished, link)
		done(context, apply);
}

void workers_pulse_begin(struct workers *workers)
{
	pthread_mutex_lock(&workers->lock);
	if (workers->pulse_ended) {
		workers->pulse_ended = false;
		workers->pulse_given_count = 0;
		workers->pulse++;
		threads_wake_all(workers);
	}
	pthread_mutex_unlock(&workers->lock);
}

bool workers_pulse_end(struct workers *workers)
{
	bool ended;

	pthread_mutex_lock(&workers->lock);
	ended = !workers->pulse_ended && workers->pulse_given_count == workers->thread_count;
	if (ended)
		workers->pulse_ended = true;
	pthread_mutex_unlock(&workers->lock);
	return ended;
}
