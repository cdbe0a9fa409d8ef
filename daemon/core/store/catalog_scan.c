/*
 * See catalog_scan.h.
 */
#include "daemon/core/store/catalog_scan.h"

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/cleanup.h"
#include "daemon/core/store/job.h"

enum { PATIENCE_MS = 1000, INSPECTING_COUNT_MAX = 4 };

static void queue_advance(struct service *service, const struct instant *now);

static void inspected(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct catalog *catalog = service->catalog;

	(void)model;
	catalog_find(service, job->name)->is_inspecting = false;
	catalog->inspecting_count--;
	catalog->is_stalled = false;
	if (catalog->patience_ms != 0)
		catalog->patience_ms = now->monotonic_ms + PATIENCE_MS;
	if (job->status != 0 && job->status != STATUS_ESHUTDOWN)
		service_event(service, EVENT_WARNING, job->name, job->status,
			      "%s: the model's files in the state directory cannot be inspected: %s", job->name,
			      store_job_message(job));
	queue_advance(service, now);
}

/* Without memory the entry stays as it is until the next scan. */
static void inspect(struct service *service, const struct instant *now, struct catalog_entry *entry)
{
	struct store_job *job = store_job_create(JOB_INSPECT, entry->name, NULL);

	entry->is_due = false;
	for (size_t i = 0; job && i < entry->inventory.count; i++) {
		if (!inventory_put_name(&job->directories, entry->inventory.items[i])) {
			store_job_destroy(job);
			job = NULL;
		}
	}
	if (!job)
		return;
	job->done = inspected;
	entry->is_inspecting = true;
	service->catalog->inspecting_count++;
	store_submit(service, now, job);
}

static void queue_advance(struct service *service, const struct instant *now)
{
	struct catalog *catalog = service->catalog;

	while (catalog->inspect_ms == 0 && !LIST_EMPTY(&catalog->queue) &&
	       catalog->inspecting_count < INSPECTING_COUNT_MAX && !service->stopping) {
		struct catalog_entry *entry = LIST_FIRST(&catalog->queue);

		/* A directory has appeared since its running inspection was submitted. */
		if (entry->is_due && entry->is_inspecting)
			return;
		LIST_REMOVE(entry, queue_link);
		entry->is_queued = false;
		if (entry->is_due)
			inspect(service, now, entry);
	}
	if (!LIST_EMPTY(&catalog->queue) || catalog->inspecting_count > 0)
		return;
	catalog->patience_ms = 0;
	catalog->cleanup_ms = now->monotonic_ms;
}

bool catalog_knows(struct service *service, const struct instant *now, const char *name)
{
	struct catalog_entry *entry = catalog_find(service, name);

	if (entry && entry->is_due && !entry->is_inspecting && !service->stopping)
		inspect(service, now, entry);
	return !(entry && entry->is_inspecting) && !store_is_moving(service, name);
}

bool catalog_knows_all(struct service *service, const struct instant *now)
{
	struct catalog *catalog = service->catalog;

	if (!LIST_EMPTY(&catalog->queue)) {
		catalog->inspect_ms = 0;
		queue_advance(service, now);
	}
	if (catalog->inspecting_count == 0 || catalog->is_stalled)
		return true;
	if (catalog->patience_ms == 0)
		catalog->patience_ms = now->monotonic_ms + PATIENCE_MS;
	return false;
}

static void rescanned(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)model;
	if (job->status != 0)
		service_event(service, EVENT_WARNING, NULL, job->status, "the state directory cannot be scanned: %s",
			      store_job_message(job));
	else
		(void)catalog_take_scan(service, now, job->scan.names, job->scan.count);
}

void catalog_rescan(struct service *service, const struct instant *now)
{
	struct store_job *job = store_job_create(JOB_SCAN, "", NULL);

	service->catalog->scan_ms = now->monotonic_ms + CATALOG_SCAN_INTERVAL_MS;
	if (job) {
		job->done = rescanned;
		store_submit(service, now, job);
	}
}

int catalog_rescan_for(struct call *call)
{
	const struct store_job *result = NULL;
	struct store_job *job;

	if (store_result(call, &result) == CALL_WAIT)
		return CALL_WAIT;
	if (result)
		return 0;
	job = store_job_create(JOB_SCAN, "", NULL);
	if (job)
		job->done = rescanned;
	return store_submit_for(call, job);
}

static bool is_due(uint64_t due_ms, const struct instant *now)
{
	return due_ms != 0 && due_ms <= now->monotonic_ms;
}

uint64_t catalog_due_ms(const struct service *service)
{
	const struct catalog *catalog = service->catalog;
	const uint64_t times[] = {catalog->inspect_ms, catalog->patience_ms, catalog->scan_ms, catalog->cleanup_ms,
				  catalog->wake_ms};
	uint64_t due_ms = UINT64_MAX;

	for (size_t i = 0; !service->stopping && i < sizeof times / sizeof times[0]; i++)
		if (times[i] != 0 && times[i] < due_ms)
			due_ms = times[i];
	return due_ms;
}

void catalog_tick(struct service *service, const struct instant *now)
{
	struct catalog *catalog = service->catalog;

	if (service->stopping)
		return;
	if (is_due(catalog->wake_ms, now)) {
		catalog->wake_ms = 0;
		catalog_wake(service);
	}
	if (is_due(catalog->patience_ms, now)) {
		catalog->patience_ms = 0;
		catalog->is_stalled = true;
		catalog_wake(service);
	}
	if (is_due(catalog->scan_ms, now))
		catalog_rescan(service, now);
	if (is_due(catalog->inspect_ms, now)) {
		catalog->inspect_ms = 0;
		queue_advance(service, now);
	}
	if (is_due(catalog->cleanup_ms, now)) {
		catalog->cleanup_ms = 0;
		/* The limits need the sizes of all runs. The last inspection schedules them again. */
		if (LIST_EMPTY(&catalog->queue) && catalog->inspecting_count == 0)
			cleanup_apply_limits(service, now);
	}
}
