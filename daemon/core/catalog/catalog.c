/*
 * See catalog.h.
 */
#include "daemon/core/catalog/catalog.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/state/service_state.h"
#include "proto/util/sentence.h"

enum {
	INSPECT_DELAY_MS = 5000, /* after a scan, so that the daemon first serves those who have waited for its start */
	CLEANUP_DELAY_MS = 5000,
};

/* ---- entries ----------------------------------------------------------------------------------------------------- */

static size_t bucket_of(const char *base)
{
	return layout_checksum(base, strlen(base)) % CATALOG_BUCKET_COUNT;
}

struct catalog_entry *catalog_find(const struct service *service, const char *name)
{
	char base[MODEL_NAME_BYTES_MAX + 1];

	base_name_write(name, base);
	LIST_EACH (entry, &service->catalog->buckets[bucket_of(base)], bucket_link)
		if (strcmp(entry->name, base) == 0)
			return entry;
	return NULL;
}

struct model *service_find(const struct service *service, const char *name, size_t name_bytes)
{
	char text[MODEL_NAME_BYTES_MAX + 1];
	const struct catalog_entry *entry;

	if (text_copy((struct text){ .bytes = name, .count = name_bytes }, text, sizeof text) != 0 || strlen(text) != name_bytes)
		return NULL;
	entry = catalog_find(service, text);
	if (!entry)
		return NULL;
	LIST_EACH (model, &entry->models, name_link)
		if (model_has_name(model) && strcmp(model->name, text) == 0)
			return model;
	return NULL;
}

/* Finds or creates an entry. NULL: out of memory. */
static struct catalog_entry *entry_get(struct service *service, const char *name)
{
	struct catalog *catalog = service->catalog;
	struct catalog_entry *entry = catalog_find(service, name);

	if (entry || !(entry = calloc(1, sizeof *entry)))
		return entry;
	base_name_write(name, entry->name);
	LIST_INSERT_HEAD(&catalog->buckets[bucket_of(entry->name)], entry, bucket_link);
	LIST_INSERT_HEAD(&catalog->entries, entry, link);
	return entry;
}

static void entry_outdate(struct catalog_entry *entry)
{
	free(entry->list_rows);
	entry->list_rows = NULL;
}

static void entry_free(struct catalog_entry *entry)
{
	LIST_REMOVE(entry, link);
	LIST_REMOVE(entry, bucket_link);
	LIST_EACH (note, &entry->notes, link)
		free(note);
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

	LIST_INSERT_HEAD(&entry->models, model, name_link);
	entry_outdate(entry);
}

static bool is_vacant(const struct catalog_entry *entry)
{
	return LIST_EMPTY(&entry->models) && LIST_EMPTY(&entry->notes) && entry->inventory.count == 0 &&
	       !entry->is_queued && !entry->is_inspecting && !entry->holder.node[0];
}

void catalog_drop_model(struct service *service, struct model *model)
{
	struct catalog_entry *entry = catalog_find(service, model->name);

	LIST_REMOVE(model, name_link);
	if (is_vacant(entry))
		entry_free(entry);
}

void catalog_prune(struct service *service)
{
	LIST_EACH (entry, &service->catalog->entries, link)
		if (is_vacant(entry))
			entry_free(entry);
}

void catalog_finish(struct service *service)
{
	LIST_EACH (entry, &service->catalog->entries, link)
		entry_free(entry);
	disk_accounts_finish(&service->catalog->accounts);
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
	const struct stored_directory *found;
	size_t index;

	for (size_t i = inventory_seek(inventory, model, id); i < inventory_end(inventory, model); i++) {
		const struct stored_directory *run = inventory->items[i];

		if (run->summary.run.id != id)
			break;
		if (run->kind != STORED_CHECKPOINTS || run->state != STORED_KNOWN)
			continue;
		found = step == NO_STEP ? run : inventory_kept(inventory, run, step);
		if (found)
			return found;
	}
	/* A version can outlive the run that has written it. */
	index = inventory_version(inventory, model, &(struct run_identity){.id = id}, &(struct kept_version){.step = step, .writer = id});
	return index == SIZE_MAX ? NULL : inventory->items[index];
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

struct stored_directory *catalog_undo_note(const struct service *service, const char *name)
{
	const struct model *model = service_find(service, name, strlen(name));
	struct stored_directory *note;

	/* A model that has had a trainer knows better: a crash may have kept a cancelled note from being deleted. */
	if (model && model_is_available(model) && model_was_registered(model) && !model->facts.provisional)
		return NULL;
	note = inventory_for_undo(catalog_inventory(service, name), name, STORED_UNDO);
	return note && !note->is_dropped ? note : NULL;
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

const struct owner *catalog_owner(const struct service *service, const char *name)
{
	const struct model *model = service_find(service, name, strlen(name));
	const struct stored_directory *directory;
	const struct catalog_entry *entry;

	if (model)
		return &model->facts.owner;
	directory = catalog_directory(service, name);
	if (directory && directory->state == STORED_KNOWN)
		return &directory->summary.owner;
	entry = catalog_find(service, name);
	if (!entry)
		return NULL;
	LIST_EACH (note, &entry->notes, link)
		if (note->run_id != 0 && strcmp(note->name, name) == 0)
			return &note->owner;
	return NULL;
}

bool catalog_shows(const struct viewer *viewer, const struct stored_directory *directory)
{
	return viewer->sees_all || (directory->kind == STORED_CHECKPOINTS && directory->state == STORED_KNOWN &&
				    viewer_sees(viewer, &directory->summary.owner));
}

void catalog_names(const struct service *service, const struct viewer *viewer, char *text, size_t capacity)
{
	uint64_t more = 0;
	size_t used = 0;

	text[0] = '\0';
	LIST_EACH (entry, &service->catalog->entries, link) {
		for (size_t i = 0; i < entry->inventory.count; i++) {
			const struct stored_directory *at = entry->inventory.items[i];
			const char *quote = sentence_name_quote(at->model);

			if (at->kind != STORED_CHECKPOINTS || !at->is_in_place || at->state == STORED_EMPTY || !catalog_shows(viewer, at) ||
			    catalog_is_version(service, at) || service_find(service, at->model, strlen(at->model)))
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
	if (LIST_EMPTY(&catalog->queue) && catalog->inspecting_count == 0)
		catalog->inspect_ms = now->monotonic_ms + INSPECT_DELAY_MS;
	entry->is_due = true;
	if (entry->is_queued)
		return;
	entry->is_queued = true;
	LIST_INSERT_HEAD(&catalog->queue, entry, queue_link);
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

int catalog_take_scan(struct service *service, const struct instant *now, char *const *names, size_t count)
{
	struct catalog *catalog = service->catalog;
	int code = 0;

	catalog->scan_ms = now->monotonic_ms + CATALOG_SCAN_INTERVAL_MS;
	for (size_t i = 0; !code && i < count; i++)
		code = name_add(service, names[i]) ? 0 : -ENOMEM;
	LIST_EACH (entry, &catalog->entries, link) {
		entry->has_failed_undo = false;
		if (entry->inventory.count > 0)
			inspection_want(catalog, now, entry);
	}
	return code;
}

int catalog_take_listing(struct service *service, const struct instant *now, const char *name,
			 const struct inventory *listed)
{
	struct catalog_entry *entry;

	for (size_t i = 0; i < listed->count; i++)
		if (!name_add(service, listed->items[i]->name))
			return -ENOMEM;
	entry = catalog_find(service, name);
	if (entry && entry->inventory.count > 0)
		inspection_want(service->catalog, now, entry);
	return 0;
}

const char *catalog_holder(const struct service *service, const char *name)
{
	const struct catalog_entry *entry = catalog_find(service, name);

	return entry && entry->holder.node[0] && entry->holder.age_ms <= CLAIM_SILENCE_MS ? entry->holder.node : NULL;
}

void catalog_note_holder(struct service *service, const char *name, const struct claim_holder *holder)
{
	struct catalog_entry *entry = holder->node[0] ? entry_get(service, name) : catalog_find(service, name);

	if (!entry || (!entry->holder.node[0] && !holder->node[0]))
		return;
	entry->holder = *holder;
	entry_outdate(entry);
}

static bool has_manifest(const struct stored_directory *directory)
{
	return directory->kind == STORED_CHECKPOINTS && directory->state == STORED_KNOWN;
}

/* Only manifests name an owner. Other directories are of the owner of their run, or else of their name. */
static const struct owner *directory_owner(const struct service *service, const struct catalog_entry *entry,
					   const struct stored_directory *directory)
{
	static const struct owner unknown = {.uid = OWNER_UNKNOWN};
	const struct inventory *inventory = &entry->inventory;
	const struct stored_directory *current;
	const struct model *model;

	if (has_manifest(directory))
		return &directory->summary.owner;
	for (size_t i = inventory_seek(inventory, directory->model, directory->summary.run.id); i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->summary.run.id != directory->summary.run.id)
			break;
		if (has_manifest(at))
			return &at->summary.owner;
	}
	model = service_find(service, entry->name, strlen(entry->name));
	if (model)
		return &model->facts.owner;
	current = inventory_in_place(inventory, entry->name);
	return current && has_manifest(current) ? &current->summary.owner : &unknown;
}

/* False: out of memory. */
static bool directory_take(struct service *service, const struct instant *now, struct stored_directory *directory,
                           bool is_inspection)
{
	struct catalog_entry *entry = entry_get(service, directory->model);
	struct stored_directory *before, *taken;
	size_t index;

	if (!entry)
		return false;
	index = inventory_find(&entry->inventory, directory);
	before = index == SIZE_MAX ? NULL : entry->inventory.items[index];
	entry_outdate(entry);
	if (directory->state == STORED_LISTED && is_inspection)
		return true;
	if (before)
		disk_accounts_refund(before);
	if (directory->state == STORED_GONE) {
		if (before)
			inventory_remove(&entry->inventory, index);
		return true;
	}
	/* A read error may pass. Without a second look it would hide a run until the next scan. */
	if (directory->state == STORED_LISTED || (directory->state == STORED_UNREADABLE && !is_inspection))
		inspection_want(service->catalog, now, entry);
	else if (!directory->is_in_place && !stored_is_version(directory) && !is_inspection)
		cleanup_schedule(service, now);
	directory->is_dropped = before && before->is_dropped && is_inspection;
	directory->is_given_up = directory->is_dropped && before->is_given_up;
	taken = inventory_put(&entry->inventory, directory);
	return taken && disk_accounts_charge(&service->catalog->accounts, taken, directory_owner(service, entry, taken));
}

void catalog_update(struct service *service, const struct instant *now, struct inventory *directories,
                    bool is_inspection, bool is_complete)
{
	/* Checkpoints come first, because they say whose the snapshots are. */
	for (enum stored_kind kind = 0; kind < STORED_KIND_COUNT; kind++)
		for (size_t i = 0; i < directories->count; i++)
			if (directories->items[i]->kind == kind)
				is_complete &= directory_take(service, now, directories->items[i], is_inspection);
	if (!is_complete)
		service->catalog->scan_ms = now->monotonic_ms + INSPECT_DELAY_MS;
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
	service->catalog->wakes = true;
}

void catalog_wake_later(struct service *service, const struct instant *now)
{
	service->catalog->wake_ms = now->monotonic_ms + 1;
}

void cleanup_schedule(struct service *service, const struct instant *now)
{
	if (service->catalog->cleanup_ms == 0 && service->catalog->has_scanned)
		service->catalog->cleanup_ms = now->monotonic_ms + CLEANUP_DELAY_MS;
}

bool catalog_is_damaged(const struct service *service, const struct viewer *viewer, const char *name, struct reason *reason)
{
	const struct stored_directory *at = inventory_in_place(catalog_inventory(service, name), name);

	if (!at || at->state != STORED_EMPTY || !at->has_displaced || !catalog_shows(viewer, at))
		return false;
	reason_set(reason, 0,
		   "'%s' is damaged on disk, and has no intact checkpoint. reason.txt in checkpoints/%s/*.bad-* of the state "
		   "directory says why",
		   name, at->name);
	return true;
}
