/*
 * Runs the thread, and gives each job to the file that does it. See files.h.
 */
#include "daemon/io/store/files.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#include "daemon/io/common/condition.h"
#include "daemon/io/store/checkpoint.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/list.h"
#include "daemon/io/store/pace.h"
#include "daemon/io/store/recovery.h"
#include "daemon/io/store/runs.h"
#include "daemon/io/store/snapshots.h"

enum {
	NICENESS = 10, /* a tenth of a processor if all are busy, and the disk after others */
	THREAD_COUNT = 8,
};

struct queue {
	struct store_job *first, **end;
};

struct thread {
	struct files *files;
	pthread_t id;
	bool is_there; /* the loop thread's: pthread_join must be called */
	bool ended;    /* guarded by lock; all threads but the first end when they have nothing to do */
	const struct store_job *under_way; /* guarded by lock */
};

struct files {
	struct files_place place; /* the first thread's; the others have copies */
	struct thread threads[THREAD_COUNT];
	uint32_t running_count;   /* guarded by lock; at 0 no thread uses this struct any more */
	bool hastens;             /* guarded by lock; the daemon ends, and waits for all jobs */
	pthread_mutex_t lock;
	pthread_cond_t cond; /* its clock is the monotonic one */
	struct queue todo;   /* guarded by lock */
	struct queue done;   /* guarded by lock */
	bool stopping;       /* guarded by lock */
	bool deserted;       /* guarded by lock; nobody waits for the threads any more */
	struct files_pace pace;
	atomic_bool draining; /* jobs that have not begun are given back */
	atomic_bool abandons; /* the file under way is given up too */
	void (*wake)(void *context);
	void *wake_context;
	void (*say)(void *context, const char *text); /* NULL: nobody listens */
	void *say_context;
	pthread_mutex_t claim_lock;
	int (*claim)(void *context, struct reason *reason); /* guarded by claim_lock */
	void *claim_context;
	uint32_t lacks;  /* the first thread's: what the file system refuses */
	bool lacks_told; /* the first thread's */
};

/* ---- the thread -------------------------------------------------------------------------------------------------- */

static void queue_init(struct queue *queue)
{
	queue->first = NULL;
	queue->end = &queue->first;
}

static void queue_append(struct queue *queue, struct store_job *job)
{
	job->queue_next = NULL;
	*queue->end = job;
	queue->end = &job->queue_next;
}

/* Takes out what a place in the queue points to, which may be nothing. */
static struct store_job *queue_take(struct queue *queue, struct store_job **at)
{
	struct store_job *job = *at;

	if (job)
		*at = job->queue_next;
	if (job && !*at)
		queue->end = at;
	return job;
}

static bool is_running(const struct files *files, const char *base)
{
	for (uint32_t i = 0; i < THREAD_COUNT; i++)
		if (files->threads[i].under_way && strcmp(files->threads[i].under_way->base, base) == 0)
			return true;
	return false;
}

/* Whether a job must not wait for the writes of other names, which may take minutes. */
static bool is_urgent(const struct store_job *job)
{
	return job->kind != JOB_SAVE && job->kind != JOB_SNAPSHOT && job->kind != JOB_REWIND;
}

/*
 * The next job for a thread, or NULL. Until the daemon ends, the further threads only work towards urgent jobs. A job never passes an
 * earlier one of its name: that one is taken instead.
 */
static struct store_job *job_take(struct files *files, const struct thread *thread)
{
	const bool takes_all = thread == files->threads || files->hastens;
	const struct store_job *wanted = files->todo.first;
	struct store_job **at = &files->todo.first;

	while (wanted && ((!takes_all && !is_urgent(wanted)) || is_running(files, wanted->base)))
		wanted = wanted->queue_next;
	if (!wanted)
		return NULL;
	while (strcmp((*at)->base, wanted->base) != 0)
		at = &(*at)->queue_next;
	return queue_take(&files->todo, at);
}

void files_job_run(const struct files_place *place, struct store_job *job)
{
	static int (*const works[])(const struct files_place *place, struct store_job *job) = {
		[JOB_SCAN] = files_scan,
		[JOB_SAVE] = files_save,
		[JOB_FIND] = files_checkpoint_find,
		[JOB_READ] = files_checkpoint_read,
		[JOB_QUARANTINE] = files_checkpoint_quarantine,
		[JOB_VERIFY] = files_verify,
		[JOB_MARK] = files_mark,
		[JOB_HISTORY] = files_history,
		[JOB_SNAPSHOT] = files_snapshots_write,
		[JOB_REWIND] = files_snapshots_write,
		[JOB_RECOGNIZE] = files_runs_recognize,
		[JOB_RESTORE] = files_run_restore,
		[JOB_REMOVE] = files_name_remove,
		[JOB_DELETE] = files_directories_delete,
	};
	struct reason ignored;

	if (job->kind == JOB_INSPECT) {
		job->status = files_inspect_touched(place, job, &job->reason);
		return;
	}
	job->status = works[job->kind](place, job);
	(void)files_inspect_touched(place, job, &ignored);
}

static void job_begin(struct files *files, bool is_first, struct store_job *job)
{
	struct files_place place = files->place;

	if (!is_first)
		place.lacks = NULL;
	place.space_hint = job->kind == JOB_SNAPSHOT
	                           ? "; make room, set keep= to thin what is kept, or use a larger snapshot="
	                           : "; make room, or lower checkpoint-keep";
	/* When the daemon ends, it can do without snapshot= files, but not without checkpoints. */
	if (job->kind == JOB_SNAPSHOT && atomic_load_explicit(&files->draining, memory_order_relaxed))
		files_snapshots_refuse(job);
	else
		files_job_run(&place, job);
}

/* Says once what the file system lacks. The first checkpoint has asked for everything. */
static void lacks_tell(struct files *files, const struct store_job *job)
{
	uint32_t lacks = files->lacks;
	struct reason text;

	if (lacks == 0 || files->lacks_told || !files->say || (job->kind != JOB_SAVE && job->kind != JOB_SNAPSHOT))
		return;
	files->lacks_told = true;
	reason_set(&text, 0, "the file system of the state directory '%.200s' %s%s%s: checkpoints are written all the same",
	           files->place.state_dir,
	           lacks & FILES_LACKS_SYNCHRONISING ? "cannot synchronise, so the newest checkpoint may be gone after a power cut" : "",
	           lacks == FILES_LACKS_ALL ? "; it " : "",
	           lacks & FILES_LACKS_LOCKS ? "cannot lock, so nothing keeps an emad on another host out of it" : "");
	files->say(files->say_context, text.text);
}

static void *run(void *context)
{
	struct thread *thread = context;
	struct files *files = thread->files;
	bool is_first = thread == files->threads, is_nice = false;

	pthread_mutex_lock(&files->lock);
	for (;;) {
		struct store_job *job = job_take(files, thread);

		if (!job && ((files->stopping && !files->todo.first) || (!is_first && !files->hastens)))
			break;
		if (!job) {
			pthread_cond_wait(&files->cond, &files->lock);
			continue;
		}
		/* Updates go before files until the daemon ends. If setpriority is refused, all are equal. */
		if (is_first && !files->hastens && !is_nice)
			is_nice = setpriority(PRIO_PROCESS, (id_t)gettid(), NICENESS) == 0;
		thread->under_way = job;
		pthread_mutex_unlock(&files->lock);
		job_begin(files, is_first, job);
		if (is_first)
			lacks_tell(files, job);
		pthread_mutex_lock(&files->lock);
		thread->under_way = NULL;
		queue_append(&files->done, job);
		/* Under the lock, so that nobody calls wake when files_stop has returned. */
		if (!files->deserted)
			files->wake(files->wake_context);
		/* Another job may wait until this model's is done. */
		pthread_cond_broadcast(&files->cond);
	}
	thread->ended = true;
	files->running_count--;
	pthread_cond_broadcast(&files->cond);
	pthread_mutex_unlock(&files->lock);
	return NULL;
}

/* Makes sure that a thread is there. It gets no signals. */
static int thread_begin(struct files *files, uint32_t index)
{
	struct thread *thread = &files->threads[index];
	sigset_t all, before;
	bool ended;
	int error;

	pthread_mutex_lock(&files->lock);
	ended = thread->ended;
	pthread_mutex_unlock(&files->lock);
	if (thread->is_there && !ended)
		return 0;
	if (thread->is_there)
		pthread_join(thread->id, NULL);
	sigfillset(&all);
	pthread_mutex_lock(&files->lock);
	*thread = (struct thread){ .files = files };
	files->running_count++;
	pthread_sigmask(SIG_SETMASK, &all, &before);
	error = pthread_create(&thread->id, NULL, run, thread);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	files->running_count -= error != 0;
	pthread_mutex_unlock(&files->lock);
	thread->is_there = error == 0;
	if (!error)
		(void)pthread_setname_np(thread->id, index == 0 ? "emad-files" : "emad-files-more");
	return error;
}

static void files_free(struct files *files)
{
	files_pace_finish(&files->pace);
	pthread_cond_destroy(&files->cond);
	pthread_mutex_destroy(&files->lock);
	pthread_mutex_destroy(&files->claim_lock);
	free(files);
}

int files_start(const char *state_dir, const struct files_calls *calls, void (*wake)(void *context), void *context,
                struct files **ret_files)
{
	struct files *files = calloc(1, sizeof *files);
	int error;

	if (!files)
		return -ENOMEM;
	pthread_mutex_init(&files->lock, NULL);
	pthread_mutex_init(&files->claim_lock, NULL);
	condition_init(&files->cond);
	queue_init(&files->todo);
	queue_init(&files->done);
	files_pace_init(&files->pace);
	files->place = (struct files_place){
		.state_dir = state_dir,
		.calls = calls,
		.abandons = &files->abandons,
		.pace = &files->pace,
		.lacks = &files->lacks,
	};
	files->wake = wake;
	files->wake_context = context;
	error = thread_begin(files, 0);
	if (error) {
		files_free(files);
		return -error;
	}
	*ret_files = files;
	return 0;
}

/* Makes sure that the state directory is still this daemon's; one thread at a time. */
static int claim_state(void *context, struct reason *reason)
{
	struct files *files = context;
	int code;

	pthread_mutex_lock(&files->claim_lock);
	code = files->claim(files->claim_context, reason);
	pthread_mutex_unlock(&files->claim_lock);
	return code;
}

void files_guard(struct files *files, int (*claim)(void *context, struct reason *reason), void *context)
{
	files->claim = claim;
	files->claim_context = context;
	files->place.claim = claim_state;
	files->place.claim_context = files;
}

void files_listen(struct files *files, void (*say)(void *context, const char *text), void *context)
{
	files->say = say;
	files->say_context = context;
}

/* The index of a thread to start, or 0 if one is idle. With the lock held. */
static uint32_t thread_wanted(const struct files *files)
{
	uint32_t wanted = 0;

	for (uint32_t i = THREAD_COUNT; i-- > 1;) {
		const struct thread *thread = &files->threads[i];

		if (!thread->is_there || thread->ended)
			wanted = i;
		else if (!thread->under_way)
			return 0;
	}
	return wanted;
}

void files_submit(struct files *files, struct store_job *job)
{
	uint32_t index = 0;

	pthread_mutex_lock(&files->lock);
	if (is_urgent(job) && !files->hastens && (files->threads[0].under_way || files->todo.first))
		index = thread_wanted(files);
	queue_append(&files->todo, job);
	pthread_cond_broadcast(&files->cond);
	pthread_mutex_unlock(&files->lock);
	/* If no further thread can be made, the job waits for one of those that run. */
	if (index > 0)
		(void)thread_begin(files, index);
}

void files_poll(struct files *files, void (*done)(void *context, struct store_job *job), void *context)
{
	struct store_job *job;

	do {
		pthread_mutex_lock(&files->lock);
		job = queue_take(&files->done, &files->done.first);
		pthread_mutex_unlock(&files->lock);
		if (job)
			done(context, job);
	} while (job);
}

static void drain(struct files *files)
{
	atomic_store_explicit(&files->draining, true, memory_order_relaxed);
	files_pace_end(&files->pace);
}

void files_drain(struct files *files)
{
	drain(files);
	pthread_mutex_lock(&files->lock);
	files->hastens = true;
	pthread_cond_broadcast(&files->cond);
	pthread_mutex_unlock(&files->lock);
	/* If further threads cannot be made, jobs take longer. */
	for (uint32_t i = 1; i < THREAD_COUNT && thread_begin(files, i) == 0; i++)
		;
}

void files_limit(struct files *files, uint64_t bytes_per_s)
{
	files_pace_set(&files->pace, bytes_per_s);
}

bool files_stop(struct files *files, uint32_t timeout_ms)
{
	struct timespec until = condition_deadline(timeout_ms);
	bool ended;

	if (!files)
		return true;
	atomic_store_explicit(&files->abandons, true, memory_order_relaxed);
	drain(files);
	pthread_mutex_lock(&files->lock);
	files->stopping = true;
	pthread_cond_broadcast(&files->cond);
	while (files->running_count > 0 && pthread_cond_timedwait(&files->cond, &files->lock, &until) == 0)
		;
	ended = files->running_count == 0;
	files->deserted = !ended;
	pthread_mutex_unlock(&files->lock);
	if (!ended)
		return false;
	for (uint32_t i = 0; i < THREAD_COUNT; i++)
		if (files->threads[i].is_there)
			pthread_join(files->threads[i].id, NULL);
	files_free(files);
	return true;
}
