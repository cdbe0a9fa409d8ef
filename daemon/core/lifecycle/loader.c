/*
 * See loader.h.
 */
#include "daemon/core/lifecycle/loader.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/lifecycle/reading.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"

enum {
	RETRY_MS_MIN = 250,
	RETRY_MS_MAX = 60000,
	PATIENCE_MS = 3000,     /* so long registrations wait for what cannot be read; then they are told */
	READING_COUNT_MAX = 16, /* at once: while some wait for the disk, others get their memory */
};

/* ---- notes ------------------------------------------------------------------------------------------------------- */

struct unloaded loader_unloaded(const struct service *service, const char *name)
{
	const struct load_note *note = load_note_find(service, name);
	const struct stored_directory *directory = catalog_directory(service, name);
	struct unloaded unloaded = { .error = note ? note->error : LOAD_OK };

	unloaded.exists = unloaded.error != LOAD_OK || (directory && !service_find(service, name, strlen(name)));
	if (unloaded.exists && note && note->run_id != 0) {
		unloaded.run_id = note->run_id;
		unloaded.owner = &note->owner;
	} else if (unloaded.exists && unloaded.error != LOAD_CONFLICT && directory && directory->state == STORED_KNOWN) {
		unloaded.run_id = directory->summary.run.id;
		unloaded.owner = &directory->summary.owner;
	}
	return unloaded;
}

/* ---- rounds ------------------------------------------------------------------------------------------------------ */

static void retry_schedule(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;
	const struct load_note *note = service->catalog->notes;
	uint64_t wait_ms = RETRY_MS_MIN;

	while (note && note->error != LOAD_UNREADABLE)
		note = note->next;
	if (!note && !loader->scan_error.text[0]) {
		loader->failure_count = 0;
		loader->retry_ms = UINT64_MAX;
		return;
	}
	if (loader->failure_count == 0)
		loader->patient_ms = now->monotonic_ms + PATIENCE_MS;
	for (uint32_t i = 0; i < loader->failure_count && wait_ms < RETRY_MS_MAX; i++)
		wait_ms *= 2;
	loader->failure_count++;
	loader->retry_ms = now->monotonic_ms + (wait_ms < RETRY_MS_MAX ? wait_ms : RETRY_MS_MAX);
}

/* Lets the requests that wait for a name fail. */
static void give_up(struct service *service, struct load_note *note)
{
	const int shortage = service->loader->shortage;

	note->is_wanted = false;
	if (note->error == LOAD_OK)
		(void)load_note_error(service, note->name, LOAD_UNREADABLE, status_text(shortage ? shortage : STATUS_ESHUTDOWN));
}

static void round_end(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;

	if (loader->shortage && !service->catalog->has_scanned) {
		loader->error = loader->shortage;
	} else if (loader->shortage) {
		reason_set(&loader->scan_error, 0, "%s", status_text(loader->shortage));
	} else if (loader->has_names && loader->scan_error.text[0] && !service->stopping) {
		loader->scan_error.text[0] = '\0';
		loader->failure_count = 0;
		service_event(service, EVENT_NOTICE, NULL, 0, "the state directory can be read again");
	}
	if (loader->scan_error.text[0] && loader->failure_count == 0)
		service_event(service, EVENT_ERROR, NULL, STATUS_EBUSY, "which models are on disk cannot be read: %.300s; it is tried "
		              "again, and no new run starts meanwhile", loader->scan_error.text);
	for (struct load_note *note = service->catalog->notes; note; note = note->next)
		if (note->is_wanted)
			give_up(service, note);
	loader->is_running = false;
	service->catalog->has_scanned = true;
	if (loader->retries || loader->failure_count == 0)
		retry_schedule(service, now);
	catalog_wake(service);
}

static struct load_note *note_next(const struct service *service)
{
	const struct loader *loader = service->loader;
	struct load_note *note = service->catalog->notes;

	while (note && (note->is_begun ||
	                !(note->is_wanted || (loader->retries && (note->error == LOAD_UNREADABLE || note->error == LOAD_CONFLICT)))))
		note = note->next;
	return note;
}

static void reading_ended(struct service *service, const struct reading *reading)
{
	struct load_note *note = load_note_find(service, reading->name);

	catalog_wake(service);
	if (note && (note->has_failed || service->loader->shortage || service->stopping)) {
		give_up(service, note);
		return;
	}
	if (note && reading->has_found_nothing)
		catalog_note_empty(service, reading->name);
	load_note_forget(service, reading->name);
}

void loader_advance(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;
	struct reading **link = &loader->readings;
	struct load_note *note;
	uint32_t count = 0;

	while (*link) {
		struct reading *reading = *link;

		if (reading->is_over) {
			*link = reading->next;
			reading_ended(service, reading);
			reading_free(reading);
		} else {
			link = &reading->next;
			count++;
		}
	}
	for (; count < READING_COUNT_MAX && !service->stopping && !loader->shortage && (note = note_next(service)) != NULL; count++) {
		note->is_begun = true;
		*link = reading_begin(service, now, note->name, loader_advance);
		if (*link) {
			link = &(*link)->next;
			continue;
		}
		service_event(service, EVENT_ERROR, NULL, -ENOMEM, "checkpoints cannot be read: %s", status_text(-ENOMEM));
		loader->shortage = -ENOMEM;
	}
	if (!loader->readings)
		round_end(service, now);
}

/* Has the checkpoints of the models in memory looked at, which may be of other runs, and logs how many more models there are. */
static int residents_compare(struct service *service, const struct job_scan *scan)
{
	uint64_t count = 0;

	for (size_t i = 0; i < scan->count; i++) {
		char name[MODEL_NAME_BYTES_MAX + 1];
		struct load_note *note;

		if (!generation_directory_parse(scan->names[i], name))
			continue;
		if (!service_find(service, name, strlen(name))) {
			count++;
			continue;
		}
		note = load_note_get(service, name);
		if (!note)
			return -ENOMEM;
		note->is_wanted = true;
	}
	if (!service->catalog->has_scanned && count > 0)
		service_event(service, EVENT_NOTICE, NULL, 0, "on disk: %" PRIu64 " model%s, read when somebody asks for %s", count,
		              count == 1 ? "" : "s", count == 1 ? "it" : "them");
	return 0;
}

static void scanned(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct loader *loader = service->loader;
	const char *why = store_job_message(job);

	(void)model;
	loader->is_scanning = false;
	if (reading_is_shortage(job->status)) {
		service_event(service, EVENT_ERROR, NULL, job->status, "checkpoints cannot be looked for: %s", why);
		loader->shortage = job->status;
	} else if (job->status != 0 && job->status != -ENOTDIR && job->status != -ELOOP) {
		reason_set(&loader->scan_error, 0, "%s", why);
	} else {
		/* If somebody has put a file or a link in the place of the directory, no daemon has written there. */
		if (job->reason.text[0])
			service_event(service, job->status ? EVENT_ERROR : EVENT_WARNING, NULL, job->status, "%s", why);
		loader->has_names = true;
		loader->is_vacant = job->scan.is_vacant;
		loader->shortage = catalog_take_scan(service, now, job->scan.names, job->scan.count);
		if (!loader->shortage)
			loader->shortage = residents_compare(service, &job->scan);
	}
	loader_advance(service, now);
}

/* A round begins with a scan, unless the catalog has all names. retries: it also tries what has failed before. */
static void round_begin(struct service *service, const struct instant *now, bool retries)
{
	struct loader *loader = service->loader;
	const bool scans = !service->catalog->has_scanned || loader->scan_error.text[0] || loader->is_vacant;
	struct store_job *job = scans ? store_job_create(JOB_SCAN, "", NULL) : NULL;

	loader->is_running = true;
	loader->has_names = false;
	loader->retries = retries || scans;
	loader->shortage = scans && !job ? -ENOMEM : 0;
	for (struct load_note *note = service->catalog->notes; note; note = note->next)
		note->is_begun = note->has_failed = false;
	if (!job) {
		loader_advance(service, now);
		return;
	}
	job->done = scanned;
	loader->is_scanning = true;
	store_submit(service, now, job);
}

void loader_memory_made(struct service *service, const struct instant *now, const struct model *model, const struct reason *lack)
{
	struct reading *reading = service->loader->readings;

	while (reading && reading->model != model)
		reading = reading->next;
	if (!reading)
		return;
	reading_memory(service, now, reading, lack);
	loader_advance(service, now);
}

/* ---- when -------------------------------------------------------------------------------------------------------- */

int loader_start(struct service *service, const struct instant *now)
{
	if (checkpoint_possible(service))
		round_begin(service, now, true);
	return service->loader->error;
}

uint64_t loader_due_ms(const struct service *service)
{
	const struct loader *loader = service->loader;

	return service->catalog->has_scanned && !loader->is_running && !service->stopping ? loader->retry_ms : UINT64_MAX;
}

void loader_tick(struct service *service, const struct instant *now)
{
	if (loader_due_ms(service) <= now->monotonic_ms)
		round_begin(service, now, true);
}

bool loader_settle(struct service *service, const struct instant *now)
{
	struct loader *loader = service->loader;

	if (service->catalog->wakes || !loader->is_wanted || !service->catalog->has_scanned || service->stopping)
		return service->catalog->wakes;
	loader->is_wanted = false;
	if (!loader->is_running)
		round_begin(service, now, false);
	else if (!loader->is_scanning)
		loader_advance(service, now);
	return service->catalog->wakes;
}

/* ---- who asks ---------------------------------------------------------------------------------------------------- */

/* Whether a request waits for a load, which begins when the request in hand is over. One that has waited in vain does not wait again. */
static bool want(struct service *service, const char *name, bool is_first)
{
	const struct unloaded unloaded = loader_unloaded(service, name);
	struct load_note *note = load_note_find(service, name);

	if (!service->catalog->has_scanned || service->stopping || !unloaded.exists)
		return false;
	if (note && note->is_wanted)
		return true;
	if ((!is_first && unloaded.error != LOAD_OK) || !(note = load_note_get(service, name)))
		return false;
	note->is_wanted = service->loader->is_wanted = true;
	note->is_begun = note->has_failed = false;
	return true;
}

bool loader_waits(struct service *service, const struct instant *now, const char *name, bool is_first)
{
	struct loader *loader = service->loader;
	const enum load_error error = loader_unloaded(service, name).error;
	const bool is_unsure = loader->scan_error.text[0] || error == LOAD_UNREADABLE || error == LOAD_CONFLICT;

	if (!service->catalog->has_scanned || service->stopping)
		return false;
	if (store_is_moving(service, name) || want(service, name, is_first))
		return true;
	/* As long as the state directory is empty, the file system that has everything may still be mounted there. */
	if (!is_unsure && !(loader->is_vacant && service->counters.checkpoints_written == 0))
		return false;
	if (is_first && !loader->is_running)
		round_begin(service, now, true);
	return loader->is_running || (is_unsure && now->monotonic_ms < loader->patient_ms);
}

int loader_ask(struct service *service, const struct instant *now, const char *name, bool is_first, struct reason *reason)
{
	if (run_name_is_read_only(name) ? !catalog_knows(service, now, name) : store_is_moving(service, name))
		return CALL_WAIT;
	return want(service, name, is_first) ? CALL_WAIT : loader_check(service, name, reason);
}

int loader_check(const struct service *service, const char *name, struct reason *reason)
{
	const struct unloaded unloaded = loader_unloaded(service, name);
	const char *why = unloaded.error == LOAD_OK ? service->loader->scan_error.text : load_note_find(service, name)->why.text;

	if (!unloaded.exists)
		return !why[0] ? 0 : reason_set(reason, STATUS_EBUSY, "model '%s' may be on disk, and that cannot be read: %.300s; the "
		                                "daemon tries again, and no new run replaces it meanwhile", name, why);
	switch (unloaded.error) {
	case LOAD_NO_ROOM:
		return reason_set(reason, STATUS_ELIMIT, "model '%s' is on disk, and there is no room for it: %s", name, why);
	case LOAD_NO_MEMORY:
		return reason_set(reason, STATUS_EMEMORY, "model '%s' is on disk, and there is no memory for it: %s", name, why);
	case LOAD_FOREIGN:
		return reason_set(reason, STATUS_EEXISTS, "model '%s' is on disk, and this emad cannot take it up: %.300s; "
		                  "resume=never starts another one in its place", name, why);
	case LOAD_OK:
	case LOAD_CONFLICT:
		return reason_set(reason, STATUS_EBUSY, "model '%s' is on disk, and has not been read yet", name);
	case LOAD_UNREADABLE:
		break;
	}
	return reason_set(reason, STATUS_EBUSY, "model '%s' is on disk, and cannot be read: %.300s; the daemon tries again, and "
	                  "no new run replaces it meanwhile", name, why);
}

bool loader_is_reading(const struct service *service, const char *name)
{
	char base[MODEL_NAME_BYTES_MAX + 1], other[MODEL_NAME_BYTES_MAX + 1];

	base_name_write(name, base);
	for (const struct load_note *note = service->catalog->notes; note; note = note->next) {
		base_name_write(note->name, other);
		if (note->is_wanted && strcmp(base, other) == 0)
			return true;
	}
	return false;
}

void loader_finish(struct service *service)
{
	struct loader *loader = service->loader;

	while (service->catalog->notes)
		load_note_forget(service, service->catalog->notes->name);
	while (loader->readings) {
		struct reading *reading = loader->readings;

		loader->readings = reading->next;
		reading_free(reading);
	}
}
