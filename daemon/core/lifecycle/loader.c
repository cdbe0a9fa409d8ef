/*
 * See loader.h.
 */
#include "daemon/core/lifecycle/loader.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/lifecycle/load.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"

enum {
	RETRY_MS_MIN = 250,
	RETRY_MS_MAX = 60000,
	PATIENCE_MS = 3000,  /* how long registrations wait for what cannot be read, before they fail */
	SIZES_MS = 8000,     /* how long after the start they wait for the sizes of the stored runs */
	LOAD_COUNT_MAX = 16, /* at once: while some wait for the disk, others get their memory */
};

/* Something could not be read. */
static void retry_schedule(struct loader *loader, const struct instant *now)
{
	uint64_t wait_ms = RETRY_MS_MIN;

	if (loader->retry_ms != 0)
		return;
	if (loader->failure_count == 0)
		loader->patient_ms = now->monotonic_ms + PATIENCE_MS;
	for (uint32_t i = 0; i < loader->failure_count && wait_ms < RETRY_MS_MAX; i++)
		wait_ms *= 2;
	loader->failure_count++;
	loader->retry_ms = now->monotonic_ms + (wait_ms < RETRY_MS_MAX ? wait_ms : RETRY_MS_MAX);
}

static void shortage_note(struct service *service, int code)
{
	if (!service->catalog->has_scanned && load_is_shortage(code))
		service->loader->error = code;
}

/* ---- loads ------------------------------------------------------------------------------------------------------- */

static void enqueue(struct loader *loader, struct load_note *note)
{
	if (note->state != LOAD_IDLE)
		return;
	note->state = LOAD_QUEUED;
	STAILQ_INSERT_TAIL(&loader->queue, note, queue_link);
}

static void note_settle(struct service *service, const struct instant *now, struct load_note *note, bool has_failed,
			int shortage)
{
	note->state = LOAD_IDLE;
	shortage_note(service, shortage);
	catalog_wake(service);
	if (!has_failed || note->error == LOAD_OK)
		load_note_forget(service, note->name);
	else if (note->error == LOAD_UNREADABLE)
		retry_schedule(service->loader, now);
}

static void load_free(struct load *load)
{
	load->note->load = NULL;
	generation_finish(&load->reading.manifest);
	free(load);
}

/* Ends a load if its last step has returned so. */
static void load_settle(struct service *service, const struct instant *now, struct load *load, int code)
{
	struct load_note *note = load->note;
	const bool has_failed = load->has_failed;

	if (code == LOAD_GOES_ON)
		return;
	if (load->is_empty && !has_failed)
		catalog_note_empty(service, note->name);
	load_free(load);
	service->loader->load_count--;
	note_settle(service, now, note, has_failed, code);
}

static void advance(struct service *service, const struct instant *now);

static void reading_done(struct service *service, const struct instant *now, struct model *model,
			 struct reading *reading, enum reading_result result)
{
	struct load *load = (struct load *)reading;

	(void)model;
	load_settle(service, now, load, load_continue(service, now, load, result));
	advance(service, now);
}

static void load_begin(struct service *service, const struct instant *now, struct load_note *note)
{
	const struct stored_directory *directory = catalog_directory(service, note->name);
	struct load *load = note->load = calloc(1, sizeof *load);

	if (!load) {
		service_event(service, EVENT_ERROR, NULL, -ENOMEM, "checkpoints cannot be read: %s",
			      status_text(-ENOMEM));
		(void)load_note_error(service, note->name, LOAD_UNREADABLE, status_text(-ENOMEM));
		note_settle(service, now, note, true, -ENOMEM);
		return;
	}
	reading_init(&load->reading, note->name, directory ? directory->name : NULL, UINT64_MAX);
	load->reading.is_load = true;
	load->reading.done = reading_done;
	load->note = note;
	service->loader->load_count++;
	load_settle(service, now, load, load_find(service, now, load));
}

/* Begins the loads that are queued, as far as they may. */
static void advance(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;
	struct load_note *note;

	if (loader->scan == SCAN_RUNNING)
		return;
	while (loader->load_count < LOAD_COUNT_MAX && (note = STAILQ_FIRST(&loader->queue))) {
		STAILQ_REMOVE_HEAD(&loader->queue, queue_link);
		load_begin(service, now, note);
	}
	if (loader->load_count > 0)
		return;
	service->catalog->has_scanned = true;
	if (loader->retry_ms == 0)
		loader->failure_count = 0;
}

void loader_memory_made(struct service *service, const struct instant *now, const struct model *model,
			const struct reason *lack)
{
	const struct load_note *note = load_note_find(service, model->name);

	if (!note || note->state != LOAD_ALLOCATING || note->load->model != model)
		return;
	load_settle(service, now, note->load, load_fill(service, now, note->load, lack));
	advance(service, now);
}

/* ---- the scan ---------------------------------------------------------------------------------------------------- */

/*
 * Queues the models in memory, whose checkpoints may be of other runs, and logs how many more models there are.
 * -ENOMEM.
 */
static int residents_enqueue(struct service *service, const struct job_scan *scan)
{
	uint64_t count = 0;

	for (size_t i = 0; i < scan->count; i++) {
		char name[MODEL_NAME_BYTES_MAX + 1], base[MODEL_NAME_BYTES_MAX + 1];
		struct load_note *note;
		uint64_t step;

		if (!generation_directory_parse(scan->names[i], name))
			continue;
		if (!service_find(service, name, strlen(name)))
			count += !version_name_parse(name, base, &step); /* MODEL@STEP is a scored version of MODEL */
		else if ((note = load_note_get(service, name)))
			enqueue(service->loader, note);
		else
			return -ENOMEM;
	}
	if (!service->catalog->has_scanned && count > 0)
		service_event(service, EVENT_NOTICE, NULL, 0,
			      "on disk: %" PRIu64 " model%s, loaded on demand", count, count == 1 ? "" : "s");
	return 0;
}

static void scan_fail(struct service *service, const struct instant *now, int code, const char *why)
{
	struct loader *loader = service->loader;

	shortage_note(service, code);
	if (loader->error)
		service_event(service, EVENT_ERROR, NULL, code, "cannot scan for checkpoints: %s", why);
	else if (!loader->scan_error.text[0])
		service_event(
			service, EVENT_ERROR, NULL, STATUS_EBUSY,
			"cannot list the models on disk: %.300s; the daemon keeps retrying, and no new run starts "
			"meanwhile",
			why);
	loader->scan = SCAN_FAILED;
	reason_set(&loader->scan_error, 0, "%s", why);
	retry_schedule(loader, now);
}

static void scan_take(struct service *service, const struct instant *now, const struct store_job *job)
{
	struct loader *loader = service->loader;

	if (job->reason.text[0])
		service_event(service, job->status ? EVENT_ERROR : EVENT_WARNING, NULL, job->status, "%s",
			      job->reason.text);
	if (catalog_take_scan(service, now, job->scan.names, job->scan.count) != 0 ||
	    residents_enqueue(service, &job->scan) != 0) {
		scan_fail(service, now, -ENOMEM, status_text(-ENOMEM));
		return;
	}
	if (loader->scan_error.text[0]) {
		loader->failure_count = 0;
		service_event(service, EVENT_NOTICE, NULL, 0, "the state directory can be read again");
	}
	loader->scan = job->scan.is_vacant ? SCAN_VACANT : SCAN_COMPLETE;
	loader->scan_error.text[0] = '\0';
}

static void scanned(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)model;
	/* If somebody has put a file or a link in the place of the directory, no daemon has written there. */
	if (job->status == 0 || job->status == -ENOTDIR || job->status == -ELOOP)
		scan_take(service, now, job);
	else
		scan_fail(service, now, job->status, store_job_message(job));
	advance(service, now);
}

static void scan_begin(struct service *service, const struct instant *now)
{
	struct store_job *job = store_job_create(JOB_SCAN, "", NULL);

	if (!job) {
		scan_fail(service, now, -ENOMEM, status_text(-ENOMEM));
		return;
	}
	job->done = scanned;
	service->loader->scan = SCAN_RUNNING;
	store_submit(service, now, job);
}

/* ---- when -------------------------------------------------------------------------------------------------------- */

/* Tries again all that has failed. */
static void retry(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;

	loader->retry_ms = 0;
	LIST_EACH (entry, &service->catalog->entries, link)
		LIST_EACH (note, &entry->notes, link)
			if (note->error == LOAD_UNREADABLE || note->error == LOAD_CONFLICT)
				enqueue(loader, note);
	if (loader->scan != SCAN_COMPLETE && loader->scan != SCAN_RUNNING)
		scan_begin(service, now);
	advance(service, now);
	/* Registrations may have waited long enough by now. */
	catalog_wake(service);
}

int loader_start(struct service *service, const struct instant *now)
{
	STAILQ_INIT(&service->loader->queue);
	if (checkpoint_possible(service))
		retry(service, now);
	return service->loader->error;
}

bool loader_is_starting(const struct service *service)
{
	return service->loader->scan != SCAN_NONE && !service->catalog->has_scanned;
}

uint64_t loader_due_ms(const struct service *service)
{
	return service->loader->retry_ms != 0 && !service->stopping ? service->loader->retry_ms : UINT64_MAX;
}

void loader_tick(struct service *service, const struct instant *now)
{
	if (loader_due_ms(service) <= now->monotonic_ms)
		retry(service, now);
}

void loader_finish(struct service *service)
{
	LIST_EACH (entry, &service->catalog->entries, link)
		LIST_EACH (note, &entry->notes, link)
			if (note->load)
				load_free(note->load);
}

/* ---- who asks ---------------------------------------------------------------------------------------------------- */

struct unloaded loader_unloaded(const struct service *service, const char *name)
{
	const struct load_note *note = load_note_find(service, name);
	const struct stored_directory *directory = catalog_directory(service, name);
	struct unloaded unloaded = {.error = note ? note->error : LOAD_OK};

	unloaded.exists = unloaded.error != LOAD_OK || (directory && !service_find(service, name, strlen(name)));
	if (unloaded.exists && note && note->run_id != 0) {
		unloaded.run_id = note->run_id;
		unloaded.owner = &note->owner;
	} else if (unloaded.exists && unloaded.error != LOAD_CONFLICT && directory &&
		   directory->state == STORED_KNOWN) {
		unloaded.run_id = directory->summary.run.id;
		unloaded.owner = &directory->summary.owner;
	}
	return unloaded;
}

/* Has a name loaded. Returns whether the request waits for that. One that has waited in vain does not wait again. */
static bool want(struct service *service, const struct instant *now, const char *name, bool is_first)
{
	const struct unloaded unloaded = loader_unloaded(service, name);
	struct load_note *note;

	if (!service->catalog->has_scanned || service->stopping || !unloaded.exists ||
	    !(note = load_note_get(service, name)))
		return false;
	if (note->state == LOAD_IDLE && !is_first && unloaded.error != LOAD_OK)
		return false;
	enqueue(service->loader, note);
	advance(service, now);
	return true;
}

bool loader_waits(struct service *service, const struct instant *now, const char *name, bool is_first)
{
	struct loader *loader = service->loader;
	const enum load_error error = loader_unloaded(service, name).error;
	const bool is_unsure = loader->scan_error.text[0] || error == LOAD_UNREADABLE;

	if (!service->catalog->has_scanned || service->stopping)
		return false;
	if (store_is_moving(service, name) || want(service, now, name, is_first))
		return true;
	/* Otherwise the job's first writes would not know what its user has stored. */
	if (service->settings.owner_disk_bytes_max > 0 && now->monotonic_ms < service->facts.started_ms + SIZES_MS &&
	    !catalog_knows_all(service, now))
		return true;
	/* As long as the state directory is empty, the file system that has everything may still be mounted there. */
	if (is_first && (loader->scan == SCAN_FAILED ||
			 (loader->scan == SCAN_VACANT && service->counters.checkpoints_written == 0)))
		retry(service, now);
	return loader->scan == SCAN_RUNNING ||
	       (is_unsure && loader->retry_ms != 0 && now->monotonic_ms < loader->patient_ms);
}

int loader_ask(struct service *service, const struct instant *now, const char *name, bool is_first,
	       struct reason *reason)
{
	if (run_name_is_read_only(name) ? !catalog_knows(service, now, name) : store_is_moving(service, name))
		return CALL_WAIT;
	return want(service, now, name, is_first) ? CALL_WAIT : loader_check(service, name, reason);
}

int loader_check(const struct service *service, const char *name, struct reason *reason)
{
	const struct unloaded unloaded = loader_unloaded(service, name);
	const char *why =
		unloaded.error == LOAD_OK ? service->loader->scan_error.text : load_note_find(service, name)->why.text;

	if (!unloaded.exists)
		return !why[0] ? 0
			       : reason_set(reason, STATUS_EBUSY,
					    "cannot check whether model '%s' is on disk: %.300s. Check the state "
					    "directory and its disk. The daemon tries again by itself",
					    name, why);
	if (service->stopping)
		return reason_set(reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	switch (unloaded.error) {
	case LOAD_NO_ROOM:
		return reason_set(reason, STATUS_ELIMIT,
				  "model '%s' is on disk, but loading it would exceed a limit: %s", name, why);
	case LOAD_NO_MEMORY:
		return reason_set(reason, STATUS_EMEMORY,
		                  "model '%s' is on disk, but there is not enough memory to load it: %s",
				  name, why);
	case LOAD_FOREIGN:
		return reason_set(reason, STATUS_EEXISTS,
				  "model '%s' is on disk, but this emad cannot load it: %.300s. To train without "
				  "that EMA, pass resume=never, which starts a new run",
				  name, why);
	case LOAD_OK:
	case LOAD_CONFLICT:
		return reason_set(reason, STATUS_EBUSY, "model '%s' is still being loaded from disk: try again", name);
	case LOAD_UNREADABLE:
		break;
	}
	return reason_set(reason, STATUS_EBUSY,
			  "model '%s' is on disk, but cannot be read: %.300s. Its files are kept, and the daemon "
			  "tries again. Check the state directory and its disk",
			  name, why);
}
