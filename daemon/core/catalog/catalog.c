/*
 * See catalog.h.
 */
#include "daemon/core/catalog/catalog.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/cleanup.h"
#include "daemon/core/service/service_state.h"
#include "daemon/core/store/job.h"
#include "proto/util/sentence.h"

enum {
	INSPECT_DELAY_MS = 5000, /* after a scan, so that the daemon first serves those who have waited for its start */
	SCAN_INTERVAL_MS = 3600000,
	PATIENCE_MS = 1000,
	INSPECTING_COUNT_MAX = 4,
};

/* ---- entries ----------------------------------------------------------------------------------------------------- */

static size_t bucket_of(const char *base)
{
	return layout_checksum(base, strlen(base)) % CATALOG_BUCKET_COUNT;
}

struct catalog_entry *catalog_find(const struct service *service, const char *name)
{
	char base[MODEL_NAME_BYTES_MAX + 1];
	struct catalog_entry *entry;

	base_name_write(name, base);
	for (entry = service->catalog.buckets[bucket_of(base)]; entry && strcmp(entry->name, base) != 0;)
		entry = entry->bucket_next;
	return entry;
}

/* Finds or creates an entry. NULL: out of memory. */
static struct catalog_entry *entry_get(struct service *service, const char *name)
{
	struct catalog *catalog = &service->catalog;
	struct catalog_entry *entry = catalog_find(service, name);

	if (entry || !(entry = calloc(1, sizeof *entry)))
		return entry;
	base_name_write(name, entry->name);
	entry->bucket_next = catalog->buckets[bucket_of(entry->name)];
	catalog->buckets[bucket_of(entry->name)] = entry;
	entry->next = catalog->entries;
	catalog->entries = entry;
	return entry;
}

static void entry_outdate(struct catalog_entry *entry)
{
	free(entry->list_rows);
	entry->list_rows = NULL;
}

static void entry_free(struct catalog_entry *entry)
{
	entry_outdate(entry);
	inventory_finish(&entry->inventory);
	free(entry);
}

void catalog_outdate(struct service *service, const char *name)
{
	struct catalog_entry *entry = catalog_find(service, name);

	if (entry)
		entry_outdate(entry);
}

int catalog_reserve(struct service *service, const char *name)
{
	return entry_get(service, name) ? 0 : -ENOMEM;
}

void catalog_add_model(struct service *service, struct model *model)
{
	struct catalog_entry *entry = catalog_find(service, model->name);

	model->name_next = entry->models;
	entry->models = model;
	entry_outdate(entry);
}

static bool is_vacant(const struct catalog_entry *entry)
{
	return !entry->models && entry->inventory.count == 0 && !entry->is_queued && !entry->is_inspecting;
}

void catalog_drop_model(struct service *service, struct model *model)
{
	struct catalog_entry *entry = catalog_find(service, model->name);
	struct model **link = &entry->models;

	while (*link != model)
		link = &(*link)->name_next;
	*link = model->name_next;
	if (is_vacant(entry))
		catalog_prune(service);
}

void catalog_prune(struct service *service)
{
	for (struct catalog_entry **link = &service->catalog.entries; *link;) {
		struct catalog_entry *entry = *link, **in_bucket;

		if (!is_vacant(entry)) {
			link = &entry->next;
			continue;
		}
		for (in_bucket = &service->catalog.buckets[bucket_of(entry->name)]; *in_bucket != entry;)
			in_bucket = &(*in_bucket)->bucket_next;
		*in_bucket = entry->bucket_next;
		*link = entry->next;
		entry_free(entry);
	}
}

void catalog_finish(struct service *service)
{
	while (service->catalog.entries) {
		struct catalog_entry *entry = service->catalog.entries;

		service->catalog.entries = entry->next;
		entry_free(entry);
	}
}

/* ---- what is under a name ---------------------------------------------------------------------------------------- */

const struct inventory *catalog_inventory(const struct service *service, const char *name)
{
	static const struct inventory none;
	const struct catalog_entry *entry = catalog_find(service, name);

	return entry ? &entry->inventory : &none;
}

static const struct stored_directory *archived_resolve(const struct inventory *inventory, const char *model, uint64_t id, uint64_t step)
{
	for (size_t i = inventory_seek(inventory, model, id); i < inventory_end(inventory, model); i++) {
		const struct stored_directory *run = inventory->items[i];

		if (run->summary.run.id != id)
			break;
		if (run->kind != STORED_CHECKPOINTS || run->state != STORED_KNOWN)
			continue;
		if (step == NO_STEP)
			return run;
		for (size_t k = 0; k < run->summary.kept_count; k++) {
			const struct kept_version *kept = &run->summary.kept[k];
			const size_t index = kept->step == step ? inventory_version(inventory, model, &run->summary.run, kept) : SIZE_MAX;

			if (index != SIZE_MAX)
				return inventory->items[index];
		}
	}
	return NULL;
}

const struct stored_directory *catalog_directory(const struct service *service, const char *name)
{
	const struct inventory *inventory = catalog_inventory(service, name);
	const struct stored_directory *directory;
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t id, step;

	if (run_name_parse(name, model, &id, &step))
		return archived_resolve(inventory, model, id, step);
	directory = inventory_in_place(inventory, name);
	return directory && directory->state != STORED_EMPTY ? directory : NULL;
}

int catalog_runs(const struct service *service, const char *name, struct run_list *ret_runs)
{
	const struct model *model = service_find(service, name, strlen(name));
	const struct run_identity resident = model ? run_identity_of(&model->facts) : (struct run_identity){ .id = 0 };

	return run_list_make(catalog_inventory(service, name), name, model ? &resident : NULL, ret_runs);
}

bool catalog_is_version(const struct service *service, const struct stored_directory *directory)
{
	const struct inventory *inventory = catalog_inventory(service, directory->model);
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	/* Until a directory is inspected, its name decides. */
	if ((!stored_is_version(directory) && directory->state != STORED_LISTED) || !version_name_parse(directory->model, model, &step))
		return false;
	return service_find(service, model, strlen(model)) || inventory_seek(inventory, model, 0) < inventory_end(inventory, model);
}

void catalog_names(const struct service *service, char *text, size_t capacity)
{
	uint64_t more = 0;
	size_t used = 0;

	text[0] = '\0';
	for (const struct catalog_entry *entry = service->catalog.entries; entry; entry = entry->next) {
		for (size_t i = 0; i < entry->inventory.count; i++) {
			const struct stored_directory *at = entry->inventory.items[i];
			const char *quote = sentence_name_quote(at->model);

			if (at->kind != STORED_CHECKPOINTS || !at->is_in_place || at->state == STORED_EMPTY || stored_is_version(at) ||
			    service_find(service, at->model, strlen(at->model)))
				continue;
			if (used + strlen(at->model) + sizeof ", ''" < capacity - 32)
				used += (size_t)snprintf(text + used, capacity - used, "%s%s%s%s", used ? ", " : "", quote, at->model, quote);
			else
				more++;
		}
	}
	if (more > 0)
		snprintf(text + used, capacity - used, " and %" PRIu64 " more", more);
}

/* ---- inspecting -------------------------------------------------------------------------------------------------- */

static void inspection_want(struct catalog *catalog, const struct instant *now, struct catalog_entry *entry)
{
	if (!catalog->queue && catalog->inspecting_count == 0)
		catalog->inspect_ms = now->monotonic_ms + INSPECT_DELAY_MS;
	entry->is_due = true;
	if (entry->is_queued)
		return;
	entry->is_queued = true;
	entry->queue_next = catalog->queue;
	catalog->queue = entry;
}

static void queue_advance(struct service *service, const struct instant *now);

static void inspected(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct catalog *catalog = &service->catalog;

	(void)model;
	catalog_find(service, job->name)->is_inspecting = false;
	catalog->inspecting_count--;
	catalog->is_stalled = false;
	if (catalog->patience_ms != 0)
		catalog->patience_ms = now->monotonic_ms + PATIENCE_MS;
	if (job->status != 0 && job->status != STATUS_ESHUTDOWN)
		service_event(service, EVENT_WARNING, job->name, job->status, "%s: its files cannot be inspected: %s", job->name,
		              store_job_message(job));
	queue_advance(service, now);
}

/* Without memory the entry stays as it is until the next scan. */
static void inspect(struct service *service, const struct instant *now, struct catalog_entry *entry)
{
	struct store_job *job = store_job_create(JOB_INSPECT, entry->name, NULL);

	entry->is_due = false;
	for (size_t i = 0; job && i < entry->inventory.count; i++) {
		struct stored_directory name = *entry->inventory.items[i];

		name.state = STORED_LISTED;
		name.summary = (struct run_summary){ .kept = NULL };
		if (!inventory_put(&job->directories, &name)) {
			store_job_destroy(job);
			job = NULL;
		}
	}
	if (!job)
		return;
	job->done = inspected;
	entry->is_inspecting = true;
	service->catalog.inspecting_count++;
	store_submit(service, now, job);
}

static void queue_advance(struct service *service, const struct instant *now)
{
	struct catalog *catalog = &service->catalog;

	while (catalog->inspect_ms == 0 && catalog->queue && catalog->inspecting_count < INSPECTING_COUNT_MAX && !service->stopping) {
		struct catalog_entry *entry = catalog->queue;

		/* A directory has appeared since its running inspection was submitted. */
		if (entry->is_due && entry->is_inspecting)
			return;
		catalog->queue = entry->queue_next;
		entry->is_queued = false;
		if (entry->is_due)
			inspect(service, now, entry);
	}
	if (catalog->queue || catalog->inspecting_count > 0)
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
	struct catalog *catalog = &service->catalog;

	if (catalog->queue) {
		catalog->inspect_ms = 0;
		queue_advance(service, now);
	}
	if (catalog->inspecting_count == 0 || catalog->is_stalled)
		return true;
	if (catalog->patience_ms == 0)
		catalog->patience_ms = now->monotonic_ms + PATIENCE_MS;
	return false;
}

/* ---- changes ----------------------------------------------------------------------------------------------------- */

/* Adds a directory of which only the name is known. NULL: out of memory. */
static struct catalog_entry *name_add(struct service *service, const char *name)
{
	struct stored_directory directory;
	struct catalog_entry *entry = stored_name_parse(name, &directory) ? entry_get(service, directory.model) : NULL;

	if (!entry || inventory_find(&entry->inventory, &directory) != SIZE_MAX)
		return entry;
	entry_outdate(entry);
	return inventory_put(&entry->inventory, &directory) ? entry : NULL;
}

int catalog_take_scan(struct service *service, const struct instant *now, const struct store_job *job)
{
	struct catalog *catalog = &service->catalog;
	int code = 0;

	catalog->scan_ms = now->monotonic_ms + SCAN_INTERVAL_MS;
	for (size_t i = 0; !code && i < job->scan.count; i++)
		code = name_add(service, job->scan.names[i]) ? 0 : -ENOMEM;
	for (struct catalog_entry *entry = catalog->entries; entry; entry = entry->next)
		if (entry->inventory.count > 0)
			inspection_want(catalog, now, entry);
	return code;
}

static void rescanned(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)model;
	if (job->status != 0)
		service_event(service, EVENT_WARNING, NULL, job->status, "the state directory cannot be scanned: %s", store_job_message(job));
	else
		(void)catalog_take_scan(service, now, job);
}

/* False: out of memory. */
static bool directory_take(struct service *service, const struct instant *now, const struct store_job *job,
                           struct stored_directory *directory)
{
	struct catalog_entry *entry = entry_get(service, directory->model);
	const struct stored_directory *before;
	size_t index;

	if (!entry)
		return false;
	index = inventory_find(&entry->inventory, directory);
	before = index == SIZE_MAX ? NULL : entry->inventory.items[index];
	entry_outdate(entry);
	if (directory->state == STORED_GONE) {
		if (before)
			inventory_remove(&entry->inventory, index);
		return true;
	}
	if (directory->state == STORED_LISTED && job->kind == JOB_INSPECT)
		return true;
	/* A read error may pass. Without a second look it would hide a run until the next scan. */
	if (directory->state == STORED_LISTED || (directory->state == STORED_UNREADABLE && job->kind != JOB_INSPECT))
		inspection_want(&service->catalog, now, entry);
	else if (!directory->is_in_place && !stored_is_version(directory) && job->kind != JOB_INSPECT)
		cleanup_schedule(service, now);
	directory->is_dropped = before && before->is_dropped && job->kind == JOB_INSPECT;
	return inventory_put(&entry->inventory, directory) != NULL;
}

/* Unloads the versions and archived runs of the job's base whose names mean something else by now. Readers keep their views. */
static void stale_models_unload(struct service *service, const struct store_job *job)
{
	const struct catalog_entry *entry = catalog_find(service, job->base);

	for (struct model *model = entry ? entry->models : NULL; model; model = model->name_next) {
		const struct slot_header *newest = versions_newest(&model->versions);
		const struct stored_directory *directory;

		if (!model->facts.scored || !model_is_available(model) || !newest)
			continue;
		directory = catalog_directory(service, model->name);
		if (!directory || (directory->state == STORED_KNOWN &&
		                   (directory->summary.run.id != model->facts.average_id || directory->summary.version != newest->version)))
			service_remove(service, model);
	}
}

void catalog_update(struct service *service, const struct instant *now, struct store_job *job)
{
	bool is_complete = !job->is_incomplete;

	for (size_t i = 0; i < job->directories.count; i++)
		is_complete = directory_take(service, now, job, job->directories.items[i]) && is_complete;
	if (!is_complete)
		service->catalog.scan_ms = now->monotonic_ms + INSPECT_DELAY_MS;
	if (job->directories.count > 0)
		stale_models_unload(service, job);
}

int catalog_note_saved(struct service *service, const struct model *model)
{
	char directory[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model->name, directory);
	return run_name_is_read_only(model->name) || name_add(service, directory) ? 0 : -ENOMEM;
}

void catalog_note_empty(struct service *service, const char *name)
{
	struct stored_directory *directory = (struct stored_directory *)catalog_directory(service, name);

	if (directory)
		directory->state = STORED_EMPTY;
	catalog_outdate(service, name);
}

/* ---- time -------------------------------------------------------------------------------------------------------- */

void catalog_wake(struct service *service)
{
	service->catalog.wakes = true;
}

void catalog_wake_later(struct service *service, const struct instant *now)
{
	service->catalog.wake_ms = now->monotonic_ms + 1;
}

static bool is_due(uint64_t due_ms, const struct instant *now)
{
	return due_ms != 0 && due_ms <= now->monotonic_ms;
}

uint64_t catalog_due_ms(const struct service *service)
{
	const struct catalog *catalog = &service->catalog;
	const uint64_t times[] = { catalog->inspect_ms, catalog->patience_ms, catalog->scan_ms, catalog->cleanup_ms, catalog->wake_ms };
	uint64_t due_ms = UINT64_MAX;

	for (size_t i = 0; !service->stopping && i < sizeof times / sizeof times[0]; i++)
		if (times[i] != 0 && times[i] < due_ms)
			due_ms = times[i];
	return due_ms;
}

void catalog_tick(struct service *service, const struct instant *now)
{
	struct catalog *catalog = &service->catalog;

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
	if (is_due(catalog->scan_ms, now)) {
		struct store_job *job = store_job_create(JOB_SCAN, "", NULL);

		catalog->scan_ms = now->monotonic_ms + SCAN_INTERVAL_MS;
		if (job) {
			job->done = rescanned;
			store_submit(service, now, job);
		}
	}
	if (is_due(catalog->inspect_ms, now)) {
		catalog->inspect_ms = 0;
		queue_advance(service, now);
	}
	if (is_due(catalog->cleanup_ms, now)) {
		catalog->cleanup_ms = 0;
		/* The limits need the sizes of all runs. The last inspection schedules them again. */
		if (!catalog->queue && catalog->inspecting_count == 0)
			cleanup_apply_limits(service, now);
	}
}
