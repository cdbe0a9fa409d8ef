/*
 * Gives each job to the file that does it. See files.h.
 */
#include "daemon/io/store/files.h"

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>

#include "daemon/io/common/work_queue.h"
#include "daemon/core/store/claim_policy.h"
#include "daemon/io/store/checkpoint.h"
#include "daemon/io/store/claims.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/list.h"
#include "daemon/io/store/open.h"
#include "daemon/io/store/pace.h"
#include "daemon/io/store/recovery.h"
#include "daemon/io/store/runs.h"
#include "daemon/io/store/snapshots.h"
#include "daemon/io/store/undo.h"

enum {
	NICENESS = 10, /* a tenth of a processor if all are busy, and the disk after others */
	HELPER_COUNT_MAX = 7,
	PAUSE_COUNT_MAX = 8, /* of one write, so that it ends even if urgent ones could fill all the disk's time */
};

struct files {
	struct files_place place; /* each job gets a copy */
	struct work_queue *queue;
	struct work_queue *renewals; /* of claims, which must not wait for any other job */
	struct files_pace pace;
	struct files_checked checked;
	atomic_bool draining; /* jobs that have not begun are given back */
	atomic_bool abandons; /* the file under way is given up too */
	pthread_mutex_t claim_lock;
	int (*claim)(void *context, struct reason *reason); /* guarded by claim_lock */
	void *claim_context;
};

void files_job_run(const struct files_place *place, struct store_job *job)
{
	static int (*const works[])(const struct files_place *place, struct store_job *job) = {
		[JOB_SCAN] = files_scan,
		[JOB_SAVE] = files_save,
		[JOB_FIND] = files_checkpoint_find,
		[JOB_READ] = files_checkpoint_read,
		[JOB_OPEN] = files_checkpoint_open,
		[JOB_FETCH] = files_fetch,
		[JOB_QUARANTINE] = files_checkpoint_quarantine,
		[JOB_VERIFY] = files_verify,
		[JOB_MARK] = files_mark,
		[JOB_HISTORY] = files_history,
		[JOB_SNAPSHOT] = files_snapshots_write,
		[JOB_REWIND] = files_snapshots_write,
		[JOB_RECOGNIZE] = files_runs_recognize,
		[JOB_CLAIM] = files_claim,
		[JOB_RESTORE] = files_run_restore,
		[JOB_UNDO] = files_undo,
		[JOB_REMOVE] = files_name_remove,
		[JOB_DELETE] = files_directories_delete,
		[JOB_THIN] = files_run_thin,
		[JOB_NOTE_READS] = files_reads_note,
	};
	struct reason ignored;

	if (job->kind == JOB_INSPECT) {
		job->status = files_inspect_touched(place, job, &job->reason);
		return;
	}
	job->status = works[job->kind](place, job);
	(void)files_inspect_touched(place, job, &ignored);
}

struct pauses {
	struct work_queue *queue;
	struct store_job *job;
	uint64_t next_bytes; /* that the job must have moved before it pauses again */
};

/* An urgent job runs on the thread of the write that pauses for it. */
static _Thread_local uint64_t paused_bytes;

static void write_pause(void *context)
{
	struct pauses *pauses = context;
	const uint64_t moved_bytes = atomic_load_explicit(&pauses->job->moved_bytes, memory_order_relaxed),
		       all_bytes = store_job_bytes(pauses->job);

	paused_bytes = all_bytes > moved_bytes ? all_bytes - moved_bytes : 0;
	if (moved_bytes >= pauses->next_bytes && work_queue_yield(pauses->queue, &pauses->job->work))
		pauses->next_bytes = moved_bytes + all_bytes / PAUSE_COUNT_MAX;
	paused_bytes = 0;
}

static void job_run(void *context, struct work *work)
{
	struct files *files = context;
	struct store_job *job = WORK_OWNER(work, struct store_job);
	struct files_place place = files->place;
	struct claim_guard guard = {.claims_fd = -1};
	struct reason hint;

	place.moved_bytes = &job->moved_bytes;
	place.room = &job->room;
	place.is_cancelled = &job->is_cancelled;
	place.paused_bytes = paused_bytes;
	place.pause = work->is_bulk && !work->is_urgent ? write_pause : NULL;
	place.pause_context = &(struct pauses){files->queue, job, 0};
	reason_set(&hint, 0, "; free some disk space in %.200s, or choose another directory with %s when the daemon "
			     "starts",
		   place.state_dir, place.runtime_dir ? "EMAD_STATE_DIR" : "--state-dir or state-dir=");
	place.space_hint = hint.text;
	job->status = claim_job_needs_claim(job) ? files_claims_enter(&place, job, &guard) : 0;
	if (job->status != 0 && job->kind == JOB_READ) {
		job->read.arranges = false;
		job->status = 0;
	}
	/* When the daemon ends, it can do without snapshot= files, but not without checkpoints. */
	if (job->kind == JOB_SNAPSHOT && atomic_load_explicit(&files->draining, memory_order_relaxed))
		job->status = reason_set(&job->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	if (job->status == 0)
		files_job_run(&place, job);
	else if (job->kind == JOB_SNAPSHOT || job->kind == JOB_REWIND)
		files_snapshots_refuse(job);
	files_claims_leave(&place, job, &guard);
}

static void files_free(struct files *files)
{
	files_pace_finish(&files->pace);
	pthread_mutex_destroy(&files->checked.lock);
	pthread_mutex_destroy(&files->claim_lock);
	free(files);
}

int files_start(const char *state_dir, const struct files_calls *calls, void (*wake)(void *context), void *context,
                struct files **ret_files)
{
	struct files *files = calloc(1, sizeof *files);
	const struct work_queue_options options = {
		.name = "emad-files",
		.helper_name = "emad-files-more",
		.niceness = NICENESS,
		.helper_count_max = HELPER_COUNT_MAX,
		.context = files,
		.wake = wake,
		.wake_context = context,
	};
	const struct work_queue_options renewal_options = {
		.helper_name = "emad-claims",
		.helper_count_max = 1,
		.context = files,
		.wake = wake,
		.wake_context = context,
	};
	int code;

	if (!files)
		return -ENOMEM;
	pthread_mutex_init(&files->claim_lock, NULL);
	pthread_mutex_init(&files->checked.lock, NULL);
	files_pace_init(&files->pace);
	files->place = (struct files_place){
		.state_dir = state_dir,
		.calls = calls,
		.abandons = &files->abandons,
		.pace = &files->pace,
		.checked = &files->checked,
	};
	code = work_queue_start(&renewal_options, &files->renewals);
	if (!code)
		code = work_queue_start(&options, &files->queue);
	if (code) {
		if (files->renewals)
			(void)work_queue_stop(files->renewals, 0);
		files_free(files);
		return code;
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

void files_trust(struct files *files, const _Atomic uid_t *owner)
{
	files->place.owner = owner;
}

void files_share(struct files *files, const char *holder, const char *runtime_dir)
{
	files->place.runtime_dir = runtime_dir;
	files->place.holder = holder;
}

struct receiver {
	void (*done)(void *context, struct store_job *job);
	void *context;
};

static void job_done(void *context, struct work *work)
{
	const struct receiver *receiver = context;

	receiver->done(receiver->context, WORK_OWNER(work, struct store_job));
}

void files_submit(struct files *files, struct store_job *job)
{
	const bool writes = job->kind == JOB_SAVE || job->kind == JOB_SNAPSHOT || job->kind == JOB_REWIND;
	const bool renews = job->kind == JOB_CLAIM && job->claim.action == CLAIM_RENEW;
	const char *key = job->kind == JOB_FETCH ? job->fetch.key : job->base;

	/* A checkpoint may take minutes, and the job may be killed right after it has saved what it has read. */
	if (job->kind == JOB_NOTE_READS && job->reads_action != READS_CREATE)
		key = "%reads";
	job->work = (struct work){.run = job_run, .done = job_done, .key = key, .is_bulk = writes};
	/* A write that is repeated needs the deletions before it. */
	job->work.is_urgent = job->is_urgent && job->repeat_count == 0;
	work_queue_submit(renews ? files->renewals : files->queue, &job->work);
}

void files_poll(struct files *files, void (*done)(void *context, struct store_job *job), void *context)
{
	work_queue_poll(files->queue, &(struct receiver){done, context});
	work_queue_poll(files->renewals, &(struct receiver){done, context});
}

static void drain(struct files *files)
{
	atomic_store_explicit(&files->draining, true, memory_order_relaxed);
	files_pace_end(&files->pace);
}

void files_drain(struct files *files)
{
	drain(files);
	work_queue_hasten(files->queue);
}

void files_limit(struct files *files, uint64_t bytes_per_s)
{
	files_pace_set(&files->pace, bytes_per_s);
}

bool files_stop(struct files *files, uint32_t timeout_ms)
{
	bool has_ended;

	if (!files)
		return true;
	atomic_store_explicit(&files->abandons, true, memory_order_relaxed);
	drain(files);
	has_ended = !files->renewals || work_queue_stop(files->renewals, timeout_ms);
	files->renewals = NULL;
	has_ended = work_queue_stop(files->queue, has_ended ? timeout_ms : 0) && has_ended;
	if (has_ended)
		files_free(files);
	return has_ended;
}
