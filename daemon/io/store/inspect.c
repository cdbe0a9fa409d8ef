/*
 * See inspect.h.
 */
#include "daemon/io/store/inspect.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/io/store/compact.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/snapshot_directory.h"
#include "proto/util/array.h"
#include "proto/wire/layout.h"

static bool is_absent(int code)
{
	return code == -ENOENT || code == -ENOTDIR || code == -ELOOP;
}

static bool is_damage(int code)
{
	return code == STATUS_ECORRUPT || code == STATUS_EVERSION || is_absent(code);
}

/* The catalog needs the sizes of directories, and a plan needs the marks and runs of their checkpoints. */
enum audience { FOR_CATALOG, FOR_PLAN };

/* ---- one directory ----------------------------------------------------------------------------------------------- */

struct measure {
	const struct files_place *place;
	int fd;
	struct stored_directory *directory;
	uint64_t linked_bytes;
};

static int file_measure(void *context, const char *name)
{
	struct measure *measure = context;
	struct stat facts;

	if (!files_file_stat(measure->place, measure->fd, name, &facts))
		return 0;
	measure->directory->bytes += (uint64_t)facts.st_size;
	measure->linked_bytes += facts.st_nlink > 1 ? (uint64_t)facts.st_size : 0;
	if (files_written_us(&facts) > measure->directory->written_us)
		measure->directory->written_us = files_written_us(&facts);
	return 0;
}

static int checkpoint_compare(const void *a, const void *b)
{
	const struct stored_checkpoint *left = a, *right = b;

	return generation_compare(&left->name, &right->name);
}

/* Also counts a checkpoint that is quarantined or half-written, but no directory that emad would not delete. */
static int checkpoint_measure(void *context, const char *name)
{
	const struct measure *outer = context;
	const uint64_t before = outer->directory->bytes;
	const enum files_entry kind = files_entry_of(name);
	struct stored_checkpoint found = {.run_id = 0}, *listed = NULL;
	struct measure inner = *outer;
	struct reason ignored;

	outer->directory->has_displaced |= kind == FILES_ENTRY_DISPLACED;
	if (kind == FILES_ENTRY_FOREIGN || kind == FILES_ENTRY_DELETED ||
	    files_directory_open_in(outer->place, outer->fd, name, false, &inner.fd, &ignored) != 0)
		return 0;
	(void)files_directory_list(inner.place, inner.fd, name, file_measure, &inner, &ignored);
	inner.place->calls->close(inner.fd);
	found.bytes = outer->directory->bytes - before;
	found.linked_bytes = inner.linked_bytes;
	found.is_marked = found.bytes > 0 && files_is_marked(outer->place, outer->fd, name);
	outer->directory->marked_bytes += found.is_marked ? found.bytes : 0;
	if (generation_name_parse(name, &found.name))
		listed = bsearch(&found, outer->directory->checkpoints, outer->directory->checkpoint_count, sizeof found,
				 checkpoint_compare);
	if (listed)
		*listed = found;
	return 0;
}

/* The first release wrote no ids, so all its runs of a name have the same one. Archived ones need their own, to be
 * chosen. */
static void id_derive(struct run_summary *summary)
{
	const uint64_t marks[] = {summary->published_us, summary->version, summary->step};

	summary->run.id = summary->run.origin = layout_checksum(marks, sizeof marks) >> 1 | 1;
}

/* Summarizes the newest checkpoint that is not damaged. */
static int summary_read(const struct files_place *place, int fd, const struct files_names *names, bool wants_seen,
			struct stored_directory *directory, struct reason *reason)
{
	struct generation *manifest = malloc(sizeof *manifest);
	int code = manifest ? 0 : -ENOMEM;

	if (!code && names->count == 0)
		directory->state = STORED_EMPTY;
	for (size_t i = names->count; !code && i-- > 0 && directory->state != STORED_KNOWN;) {
		struct reason why = {""};

		code = files_checkpoint_decode(place, fd, &names->items[i], manifest, &why);
		if (code) {
			code = is_damage(code) ? 0 : reason_set(reason, code, "%s", why.text);
			continue;
		}
		code = run_summary_make(manifest, &directory->summary);
		if (!code && directory->summary.lacks_id && !directory->is_in_place)
			id_derive(&directory->summary);
		/* Without memory for the digest, a search reads the manifest. */
		if (!code && wants_seen)
			directory->summary.seen = seen_digest_make(manifest->seen, manifest->step);
		directory->is_copy = strcmp(manifest->model, directory->model) != 0;
		generation_finish(manifest);
		if (!code)
			directory->state = STORED_KNOWN;
	}
	free(manifest);
	return code;
}

static int displaced_note(void *context, const char *name)
{
	struct stored_directory *directory = context;

	directory->has_displaced = directory->has_displaced || files_entry_of(name) == FILES_ENTRY_DISPLACED;
	return 0;
}

static int checkpoints_name(const struct files_names *names, struct stored_directory *directory)
{
	directory->checkpoints = calloc(names->count + 1, sizeof *directory->checkpoints);
	if (!directory->checkpoints)
		return -ENOMEM;
	directory->checkpoint_count = names->count;
	for (size_t i = 0; i < names->count; i++)
		directory->checkpoints[i].name = names->items[i];
	return 0;
}

/* Adds what a plan needs. has_failed: the summary could not be read, so no older manifest may stand in for it. */
static void checkpoints_note(const struct files_place *place, int fd, bool has_failed,
			     struct stored_directory *directory)
{
	char name[GENERATION_NAME_BYTES];
	struct reason ignored;

	for (size_t i = 0; i < directory->checkpoint_count; i++) {
		struct stored_checkpoint *at = &directory->checkpoints[i];
		int code = 0;

		generation_name_write(&at->name, name);
		if (!has_failed && (directory->state != STORED_KNOWN || stored_abandons(directory, &at->name)))
			code = files_run_id_read(place, fd, &at->name, &at->run_id, &ignored);
		at->is_marked = (code && !is_damage(code)) || files_is_marked(place, fd, name);
	}
}

static int checkpoints_inspect(const struct workspace *workspace, enum audience audience,
			       struct stored_directory *directory, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct measure measure = {.place = place, .directory = directory};
	struct files_names names = {NULL, 0, 0};
	int code = workspace->all < 0 ? -ENOENT
				      : files_directory_open_in(place, workspace->all, directory->name, false,
								&measure.fd, reason);

	if (code)
		return code;
	code = files_names_list(place, measure.fd, &files_checkpoints, &names, reason);
	if (!code)
		code = checkpoints_name(&names, directory);
	if (!code && audience == FOR_CATALOG)
		code = files_directory_list(place, measure.fd, directory->name, checkpoint_measure, &measure, reason);
	else if (!code && names.count == 0)
		code = files_directory_list(place, measure.fd, directory->name, displaced_note, directory, reason);
	if (!code) {
		code = summary_read(place, measure.fd, &names, audience == FOR_CATALOG && directory->archived_s > 0,
				    directory, reason);
		if (audience == FOR_PLAN)
			checkpoints_note(place, measure.fd, code != 0, directory);
		else if (stored_is_version(directory))
			directory->padding_bytes = files_compact_measure(place, measure.fd, directory);
	}
	place->calls->close(measure.fd);
	free(names.items);
	return code;
}

/* Whether somebody has copied or renamed the directory: it has no label, and its files are of another profile. */
static bool is_foreign(const struct snapshot_directory *open, const char *profile)
{
	char name[RETENTION_NAME_BYTES], written[PROFILE_NAME_BYTES_MAX + 1];
	struct reason ignored;

	if (open->owner.id != 0 || open->steps.count == 0)
		return false;
	retention_name_write(open->steps.items[0].step, name);
	return files_profile_read(open->workspace->place, open->fd, name, written, &ignored) == 0 &&
	       strcmp(written, profile) != 0;
}

/*
 * Adds up the sizes of snapshot= files. They are all equal unless the tensors have changed, so after a write the first
 * and the last are enough. The inspection that follows a scan measures each.
 */
static void snapshots_measure(const struct snapshot_directory *open, struct stored_directory *directory)
{
	const struct files_place *place = open->workspace->place;
	struct measure measure = {.place = place, .fd = open->fd, .directory = directory};
	char name[RETENTION_NAME_BYTES], last[RETENTION_NAME_BYTES];
	uint64_t bytes, last_bytes, ignored;

	retention_name_write(open->steps.items[0].step, name);
	retention_name_write(directory->summary.step, last);
	if (open->workspace->job->kind != JOB_INSPECT && files_file_look(place, open->fd, name, &bytes, &ignored) &&
	    files_file_look(place, open->fd, last, &last_bytes, &directory->written_us) && bytes == last_bytes) {
		directory->bytes = bytes * open->steps.count;
		return;
	}
	for (size_t i = 0; i < open->steps.count; i++) {
		retention_name_write(open->steps.items[i].step, name);
		(void)file_measure(&measure, name);
	}
}

static int snapshots_inspect(struct workspace *workspace, enum audience audience, struct stored_directory *directory,
			     struct reason *reason)
{
	struct snapshot_directory open;
	int code = workspace_snapshots(workspace, directory->model, false, reason);

	if (code)
		return code;
	code = snapshot_directory_open(workspace, directory->name, false, reason, &open);
	if (!code && is_foreign(&open, directory->summary.profiles[0]))
		code = -ENOENT;
	if (!code && open.steps.count > 0) {
		directory->summary.step = open.steps.items[open.steps.count - 1].step;
		if (audience == FOR_CATALOG)
			snapshots_measure(&open, directory);
	}
	directory->first_step = open.steps.count > 0 ? open.steps.items[0].step : NO_STEP;
	directory->summary.run = open.owner;
	/* A directory without files and label is a part of another model's name. */
	if (!code)
		directory->state = open.steps.count > 0 || open.owner.id != 0 ? STORED_KNOWN : STORED_GONE;
	snapshot_directory_close(&open);
	return code;
}

/* Fills in a directory of which only the name is set. Fails if it is not certain what it holds, as after an I/O error.
 */
static int inspect(struct workspace *workspace, enum audience audience, struct stored_directory *directory,
		   struct reason *reason)
{
	struct reason why = {""};
	int code;

	directory->state = STORED_UNREADABLE;
	code = directory->kind == STORED_CHECKPOINTS ? checkpoints_inspect(workspace, audience, directory, &why)
						     : snapshots_inspect(workspace, audience, directory, &why);
	if (is_absent(code))
		directory->state = STORED_GONE;
	else if (code)
		directory->error = reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
	return directory->error;
}

/* ---- several ----------------------------------------------------------------------------------------------------- */

/* Inspects the directories in `names`, also after a failure, and puts them into an inventory. Returns the last failure.
 */
static int names_inspect(struct workspace *workspace, enum audience audience, const struct inventory *names,
			 struct inventory *inventory, struct reason *reason)
{
	int last = 0;

	for (size_t i = 0; i < names->count; i++) {
		struct stored_directory directory = *names->items[i];
		int code = inspect(workspace, audience, &directory, reason);

		if (!inventory_put(inventory, &directory))
			code = reason_set(reason, -ENOMEM, "%s", status_text(-ENOMEM));
		if (code == -ENOMEM)
			workspace->job->is_incomplete = true;
		if (code)
			last = code;
	}
	return last;
}

struct name_filter {
	enum stored_kind kind;
	const char *model;
	struct inventory *inventory;
};

/* Adds a directory of the model or of one of its versions, unless the inventory has it. */
static int name_add(void *context, const char *name)
{
	const struct name_filter *filter = context;
	char of[MODEL_NAME_BYTES_MAX + 1];
	struct stored_directory directory;
	uint64_t step;

	/* Most entries are other runs', and parsing each would make a sweep's cleanup take quadratic time. */
	for (size_t i = 0; filter->kind == STORED_CHECKPOINTS && filter->model[i]; i++)
		if (name[i] != (filter->model[i] == '/' ? '%' : filter->model[i]))
			return 0;
	if (filter->kind == STORED_SNAPSHOTS ? !snapshots_name_parse(filter->model, name, &directory)
					     : !stored_name_parse(name, &directory))
		return 0;
	if (strcmp(directory.model, filter->model) != 0 &&
	    !(version_name_parse(directory.model, of, &step) && strcmp(of, filter->model) == 0))
		return 0;
	return inventory_find(filter->inventory, &directory) != SIZE_MAX || inventory_put(filter->inventory, &directory)
		       ? 0
		       : -ENOMEM;
}

static int names_list(struct workspace *workspace, struct name_filter filter, struct reason *reason)
{
	const bool is_snapshots = filter.kind == STORED_SNAPSHOTS;
	struct reason why = {""};
	int code = (is_snapshots ? workspace->cursor.root : workspace->all) < 0 ? -ENOENT : 0;

	if (!code && is_snapshots)
		code = workspace_snapshots(workspace, filter.model, false, &why);
	if (!code)
		code = files_directory_list(workspace->place, is_snapshots ? workspace->cursor.fd : workspace->all,
					    is_snapshots ? "snapshots" : "checkpoints", name_add, &filter, &why);
	return code == 0 || is_absent(code)
		       ? 0
		       : reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
}

/* Once a kind is listed, the survey has exactly those directories of it that exist. */
static int survey_list(struct workspace *workspace, enum stored_kind kind, struct reason *reason)
{
	struct inventory *inventory = &workspace->survey.inventory;
	int code;

	/* A directory that could not be opened may not even exist. */
	for (size_t i = inventory->count; i-- > 0;)
		if (inventory->items[i]->kind == kind && inventory->items[i]->error)
			inventory_remove(inventory, i);
	code = names_list(workspace, (struct name_filter){kind, workspace->job->name, inventory}, reason);
	workspace->survey.is_listed[kind] = code == 0;
	return code;
}

int files_survey(struct workspace *workspace, const struct store_plan *plan, struct reason *reason)
{
	struct survey *survey = &workspace->survey;
	struct inventory *inventory = &survey->inventory;
	int code = names_inspect(workspace, FOR_PLAN, &plan->wants_inspected, inventory, &survey->failure);

	/* The planner decides what a directory that cannot be read means for the job. */
	code = code && workspace->job->is_incomplete ? reason_set(reason, -ENOMEM, "%s", strerror(ENOMEM)) : 0;
	for (enum stored_kind kind = 0; !code && kind < STORED_KIND_COUNT; kind++)
		if (plan->wants_listed[kind])
			code = survey_list(workspace, kind, reason);
	for (size_t i = inventory->count; i-- > 0;)
		if (inventory->items[i]->state == STORED_GONE && survey->is_listed[inventory->items[i]->kind])
			inventory_remove(inventory, i);
	return code;
}

/* Adds the snapshot= directories of every model in an inventory. */
static int snapshots_add(struct workspace *workspace, struct inventory *directories, struct reason *reason)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	int code = 0;

	for (size_t i = 0; !code && i < directories->count; i = inventory_end(directories, model)) {
		strcpy(model, directories->items[i]->model);
		code = names_list(workspace, (struct name_filter){STORED_SNAPSHOTS, model, directories}, reason);
	}
	return code;
}

static bool has_checkpoints(const struct inventory *directories)
{
	for (size_t i = 0; i < directories->count; i++)
		if (directories->items[i]->kind == STORED_CHECKPOINTS)
			return true;
	return false;
}

int files_inspect_touched(const struct files_place *place, struct store_job *job, struct reason *reason)
{
	struct workspace workspace;
	int code;

	if (job->directories.count == 0)
		return 0;
	code = workspace_open(place, job, false, reason, &workspace);
	/*
	 * The file system of "checkpoints" may only be unmounted, so its directories do not count as deleted. snapshot=
	 * files do not need it: they may precede the first checkpoint of all.
	 */
	if (!code && workspace.all < 0 && has_checkpoints(&job->directories))
		code = files_gone(place, reason);
	if (!code) {
		const int listed = job->kind == JOB_INSPECT ? snapshots_add(&workspace, &job->directories, reason) : 0;
		struct inventory names = job->directories;

		job->directories = (struct inventory){.items = NULL};
		code = names_inspect(&workspace, FOR_CATALOG, &names, &job->directories, reason);
		inventory_finish(&names);
		code = code ? code : listed;
	}
	workspace_close(&workspace);
	return code;
}

/* ---- the scan ---------------------------------------------------------------------------------------------------- */

static int name_take(void *context, const char *name)
{
	struct job_scan *scan = context;
	struct stored_directory directory;
	char **names;

	if (!stored_name_parse(name, &directory))
		return 0;
	names = array_grow(scan->names, scan->count, &scan->capacity, sizeof *names);
	if (!names)
		return -ENOMEM;
	scan->names = names;
	names[scan->count] = strdup(name);
	if (!names[scan->count])
		return -ENOMEM;
	scan->count++;
	return 0;
}

static int names_compare(const void *a, const void *b)
{
	return strcmp(*(char *const *)a, *(char *const *)b);
}

int files_scan_names(const struct files_place *place, struct store_job *job)
{
	struct job_scan *scan = &job->scan;
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, &job->reason);

	scan->is_vacant = code == -ENOENT || code == -ENODEV;
	if (scan->is_vacant)
		job->reason.text[0] = '\0';
	if (!code)
		code = files_directory_list(place, all.fd, "checkpoints", name_take, scan, &job->reason);
	/* What was found counts as written from now on. An earlier daemon may have been killed before it synchronised
	 * the names. */
	if (!code && files_synchronise(place, all.fd) != 0)
		(void)files_failed(place, &job->reason, "models may be lost in a power failure: cannot sync",
				   "checkpoints");
	files_directory_close(place, &all);
	if (scan->count > 0)
		qsort(scan->names, scan->count, sizeof *scan->names, names_compare);
	return scan->is_vacant ? 0 : code;
}
