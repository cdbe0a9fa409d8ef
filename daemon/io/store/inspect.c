/*
 * See inspect.h.
 */
#include "daemon/io/store/inspect.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/snapshot_directory.h"
#include "proto/util/array.h"
#include "proto/wire/layout.h"

static bool is_absent(int code)
{
	return code == -ENOENT || code == -ENOTDIR || code == -ELOOP;
}

/* ---- one directory ----------------------------------------------------------------------------------------------- */

struct measure {
	const struct files_place *place;
	int fd;
	struct stored_directory *directory;
};

static int file_measure(void *context, const char *name)
{
	const struct measure *measure = context;
	uint64_t bytes, written_us;

	if (!files_file_look(measure->place, measure->fd, name, &bytes, &written_us))
		return 0;
	measure->directory->bytes += bytes;
	if (written_us > measure->directory->written_us)
		measure->directory->written_us = written_us;
	return 0;
}

/* Also counts a checkpoint that is quarantined or half-written, but no directory that emad would not delete. */
static int checkpoint_measure(void *context, const char *name)
{
	const struct measure *outer = context;
	const uint64_t before = outer->directory->bytes;
	const enum files_entry kind = files_entry_of(name);
	struct measure inner = *outer;
	struct reason ignored;

	if (kind == FILES_ENTRY_FOREIGN || kind == FILES_ENTRY_DELETED ||
	    files_directory_open_in(outer->place, outer->fd, name, false, &inner.fd, &ignored) != 0)
		return 0;
	(void)files_directory_list(inner.place, inner.fd, name, file_measure, &inner, &ignored);
	inner.place->calls->close(inner.fd);
	if (outer->directory->bytes > before && files_is_marked(outer->place, outer->fd, name))
		outer->directory->marked_bytes += outer->directory->bytes - before;
	return 0;
}

/* The first release wrote no ids, so all its runs of a name have the same one. Archived ones need their own, to be chosen. */
static void id_derive(struct run_summary *summary)
{
	const uint64_t marks[] = { summary->published_us, summary->version, summary->step };

	summary->run.id = summary->run.origin = layout_checksum(marks, sizeof marks) >> 1 | 1;
}

/* Summarizes the newest checkpoint that is not damaged. */
static int summary_read(const struct files_place *place, int fd, struct stored_directory *directory, struct reason *reason)
{
	struct files_names names = { NULL, 0, 0 };
	struct generation *manifest = malloc(sizeof *manifest);
	int code = manifest ? files_names_list(place, fd, &files_checkpoints, &names, reason) : -ENOMEM;

	if (!code && names.count == 0)
		directory->state = STORED_EMPTY;
	for (size_t i = names.count; !code && i-- > 0 && directory->state != STORED_KNOWN;) {
		struct reason why = { "" };

		code = files_checkpoint_decode(place, fd, &names.items[i], manifest, &why);
		if (code) {
			code = code == STATUS_ECORRUPT || code == STATUS_EVERSION || is_absent(code) ? 0 : reason_set(reason, code, "%s", why.text);
			continue;
		}
		code = run_summary_make(manifest, &directory->summary);
		if (!code && directory->summary.lacks_id && !directory->is_in_place)
			id_derive(&directory->summary);
		directory->is_copy = strcmp(manifest->model, directory->model) != 0;
		generation_finish(manifest);
		if (!code)
			directory->state = STORED_KNOWN;
	}
	free(names.items);
	free(manifest);
	return code;
}

static int checkpoints_inspect(const struct workspace *workspace, struct stored_directory *directory, struct reason *reason)
{
	struct measure measure = { .place = workspace->place, .directory = directory };
	int code = workspace->all < 0 ? -ENOENT
	                              : files_directory_open_in(measure.place, workspace->all, directory->name, false, &measure.fd, reason);

	if (code)
		return code;
	code = files_directory_list(measure.place, measure.fd, directory->name, checkpoint_measure, &measure, reason);
	if (!code)
		code = summary_read(measure.place, measure.fd, directory, reason);
	measure.place->calls->close(measure.fd);
	return code;
}

static int snapshots_inspect(struct workspace *workspace, struct stored_directory *directory, struct reason *reason)
{
	struct measure measure = { .place = workspace->place, .directory = directory };
	char name[RETENTION_NAME_BYTES];
	struct snapshot_directory open;
	int code = workspace_snapshots(workspace, directory->model, false, reason);

	if (code)
		return code;
	code = snapshot_directory_open(workspace, directory->name, false, reason, &open);
	measure.fd = open.fd;
	for (size_t i = 0; !code && i < open.steps.count; i++) {
		directory->summary.step = open.steps.items[i].step;
		retention_name_write(directory->summary.step, name);
		(void)file_measure(&measure, name);
	}
	directory->summary.run = open.owner;
	/* A directory without files and label is a part of another model's name. */
	if (!code)
		directory->state = open.steps.count > 0 || open.owner.id != 0 ? STORED_KNOWN : STORED_GONE;
	snapshot_directory_close(&open);
	return code;
}

int files_inspect(struct workspace *workspace, struct stored_directory *directory, struct reason *reason)
{
	struct reason why = { "" };
	int code;

	directory->state = STORED_UNREADABLE;
	code = directory->kind == STORED_CHECKPOINTS ? checkpoints_inspect(workspace, directory, &why)
	                                             : snapshots_inspect(workspace, directory, &why);
	if (is_absent(code))
		directory->state = STORED_GONE;
	return code == 0 || is_absent(code) ? 0 : reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
}

int files_inspect_name(struct workspace *workspace, const char *name, struct stored_directory *ret_directory, struct reason *reason)
{
	if (stored_name_parse(name, ret_directory))
		return files_inspect(workspace, ret_directory, reason);
	*ret_directory = (struct stored_directory){ .state = STORED_GONE };
	return 0;
}

/* ---- several ----------------------------------------------------------------------------------------------------- */

/* Inspects all directories of an inventory, also after a failure. Returns the first failure. */
static int inventory_inspect(struct workspace *workspace, struct inventory *inventory, struct reason *reason)
{
	struct inventory names = *inventory;
	struct reason why;
	int first = 0;

	*inventory = (struct inventory){ .items = NULL };
	for (size_t i = 0; i < names.count; i++) {
		const struct stored_directory *named = names.items[i];
		struct stored_directory directory;
		int code;

		if (named->kind == STORED_CHECKPOINTS)
			(void)stored_name_parse(named->name, &directory);
		else
			(void)snapshots_name_parse(named->model, named->name, &directory);
		code = files_inspect(workspace, &directory, &why);
		if (!inventory_put(inventory, &directory))
			code = reason_set(&why, -ENOMEM, "%s", status_text(-ENOMEM));
		if (code == -ENOMEM)
			workspace->job->is_incomplete = true;
		if (code && !first)
			first = reason_set(reason, code, "%s", why.text);
	}
	inventory_finish(&names);
	return first;
}

struct name_filter {
	const char *model;
	struct inventory *inventory;
};

static int snapshots_take(void *context, const char *name)
{
	const struct name_filter *filter = context;
	struct stored_directory directory;

	return !snapshots_name_parse(filter->model, name, &directory) || inventory_put(filter->inventory, &directory) ? 0 : -ENOMEM;
}

int files_list_snapshots(struct workspace *workspace, const char *model, struct inventory *inventory, struct reason *reason)
{
	struct name_filter filter = { model, inventory };
	struct reason why = { "" };
	int code = workspace_snapshots(workspace, model, false, &why);

	if (!code)
		code = files_directory_list(workspace->place, workspace->cursor.fd, "snapshots", snapshots_take, &filter, &why);
	return code == 0 || is_absent(code) ? 0 : reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
}

static int checkpoints_take(void *context, const char *name)
{
	const struct name_filter *filter = context;
	struct stored_directory directory;
	char of[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	if (!stored_name_parse(name, &directory) ||
	    (strcmp(directory.model, filter->model) != 0 && !(version_name_parse(directory.model, of, &step) && strcmp(of, filter->model) == 0)))
		return 0;
	return inventory_put(filter->inventory, &directory) ? 0 : -ENOMEM;
}

int files_inspect_model(struct workspace *workspace, struct inventory *ret_inventory, struct reason *reason)
{
	struct name_filter filter = { workspace->job->name, ret_inventory };
	struct reason ignored;
	int code = 0;

	*ret_inventory = (struct inventory){ .items = NULL };
	if (workspace->all >= 0)
		code = files_directory_list(workspace->place, workspace->all, "checkpoints", checkpoints_take, &filter, reason);
	if (!code)
		code = files_list_snapshots(workspace, filter.model, ret_inventory, reason);
	/* One directory that cannot be read must not keep all others from being restored or removed. */
	if (!code && inventory_inspect(workspace, ret_inventory, &ignored) != 0 && workspace->job->is_incomplete)
		code = reason_set(reason, -ENOMEM, "%s", status_text(-ENOMEM));
	return code;
}

/* Adds the snapshot= directories of every model in the job's inventory. */
static int snapshots_add(struct workspace *workspace, struct reason *reason)
{
	struct inventory *directories = &workspace->job->directories;
	char model[MODEL_NAME_BYTES_MAX + 1];
	int code = 0;

	for (size_t i = 0; !code && i < directories->count; i = inventory_end(directories, model)) {
		strcpy(model, directories->items[i]->model);
		code = files_list_snapshots(workspace, model, directories, reason);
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
	 * The file system of "checkpoints" may only be unmounted, so its directories do not count as deleted. snapshot= files do not need
	 * it: they may precede the first checkpoint of all.
	 */
	if (!code && workspace.all < 0 && has_checkpoints(&job->directories))
		code = files_gone(place, reason);
	if (!code) {
		const int listed = job->kind == JOB_INSPECT ? snapshots_add(&workspace, reason) : 0;

		code = inventory_inspect(&workspace, &job->directories, reason);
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

int files_scan(const struct files_place *place, struct store_job *job)
{
	struct job_scan *scan = &job->scan;
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, &job->reason);

	scan->is_vacant = code == -ENOENT || code == -ENODEV;
	if (scan->is_vacant)
		job->reason.text[0] = '\0';
	if (!code)
		code = files_directory_list(place, all.fd, "checkpoints", name_take, scan, &job->reason);
	/* What was found counts as written from now on. An earlier daemon may have been killed before it synchronised the names. */
	if (!code && files_synchronise(place, all.fd) != 0)
		(void)files_failed(place, &job->reason, "models may be gone after a power cut: synchronising", "checkpoints");
	files_directory_close(place, &all);
	if (scan->count > 0)
		qsort(scan->names, scan->count, sizeof *scan->names, names_compare);
	return scan->is_vacant ? 0 : code;
}
