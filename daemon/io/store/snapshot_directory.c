/*
 * See snapshot_directory.h.
 */
#include "daemon/io/store/snapshot_directory.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"
#include "daemon/io/store/delete.h"

static const char LABELS[] = "snapshot-labels";

enum { LABEL_BYTES = 64, TIME_TRIES_MAX = 9999 };

static bool step_parse(const char *text, struct generation_name *ret_name)
{
	ret_name->version = 0;
	return retention_name_parse(text, &ret_name->step);
}

static const struct files_kind steps_kind = { "snapshots", step_parse };

static int failed(const struct snapshot_directory *directory, const char *what, const char *name)
{
	return files_failed(directory->workspace->place, directory->reason, what, name);
}

static int synchronise(const struct snapshot_directory *directory)
{
	return files_synchronise(directory->workspace->place, directory->fd) == 0 ? 0 : failed(directory,
	                                                                                       "cannot sync",
	                                                                                       directory->name);
}

static void touch(const struct snapshot_directory *directory)
{
	store_job_touch_snapshots(directory->workspace->job, directory->workspace->model, directory->name);
}

/* ---- labels ------------------------------------------------------------------------------------------------------ */

static void label_write(const struct run_identity *run, char ret_label[LABEL_BYTES])
{
	snprintf(ret_label, LABEL_BYTES, "%016" PRIx64 "-%" PRIx64 "-%" PRIu64, run->id, run->parent, run->fork_step);
}

static int label_take(void *context, const char *name)
{
	struct run_identity run = { .id = 0 };
	char label[LABEL_BYTES], *at;

	run.id = strtoull(name, &at, 16);
	run.parent = *at ? strtoull(at + 1, &at, 16) : 0;
	run.fork_step = *at ? strtoull(at + 1, NULL, 10) : 0;
	label_write(&run, label);
	if (strcmp(label, name) == 0)
		*(struct run_identity *)context = run;
	return 0;
}

/* The way to a label. */
struct label_path {
	char model[GENERATION_DIRECTORY_BYTES];
	int fds[3]; /* "snapshot-labels", the model's directory, and the one with the label; -1: not open */
};

/* label_path_close must follow, also after a failure. */
static int label_path_open(const struct snapshot_directory *directory, bool creates, struct reason *reason, struct label_path *path)
{
	const struct workspace *workspace = directory->workspace;
	const char *const names[] = { LABELS, path->model, directory->name };
	int code = 0;

	*path = (struct label_path){ .fds = { -1, -1, -1 } };
	generation_directory_write(workspace->model, path->model);
	for (size_t i = 0; !code && i < 3; i++)
		code = files_directory_open_in(workspace->place, i > 0 ? path->fds[i - 1] : workspace->cursor.root, names[i], creates,
		                               &path->fds[i], reason);
	return code;
}

static void label_path_close(const struct snapshot_directory *directory, const struct label_path *path)
{
	for (size_t i = 0; i < 3; i++)
		if (path->fds[i] >= 0)
			directory->workspace->place->calls->close(path->fds[i]);
}

static int label_read(struct snapshot_directory *directory)
{
	struct reason why = { "" };
	struct label_path path;
	int code = label_path_open(directory, false, &why, &path);

	if (!code)
		code = files_directory_list(directory->workspace->place, path.fds[2], LABELS, label_take, &directory->owner, &why);
	label_path_close(directory, &path);
	return code == 0 || code == -ENOENT || code == -ENOTDIR ? 0 : reason_set(directory->reason, code, "%s", why.text);
}

/* Creates the label, or renames the one that is there. */
static int label_set(const struct snapshot_directory *directory, int parent, const char *before, const char *label)
{
	const struct files_place *place = directory->workspace->place;
	int fd;

	if (directory->owner.id != 0) {
		if (place->calls->renameat(parent, before, parent, label) != 0)
			return failed(directory,
			              "cannot record which run the saved EMAs belong to: cannot rename the file",
			              before);
	} else {
		fd = place->calls->openat(parent, label, O_WRONLY | O_CREAT | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0600);
		if (fd < 0)
			return failed(directory,
			              "cannot record which run the saved EMAs belong to: cannot create the file",
			              label);
		place->calls->close(fd);
	}
	return files_synchronise(place, parent) == 0 ? 0 : failed(directory,
	                                                          "cannot record which run the saved EMAs belong to: "
	                                                          "cannot flush the file", label);
}

int snapshot_directory_label(struct snapshot_directory *directory, const struct run_identity *owner)
{
	char before[LABEL_BYTES], label[LABEL_BYTES];
	struct label_path path;
	int code;

	label_write(&directory->owner, before);
	label_write(owner, label);
	if (owner->id == 0 || strcmp(before, label) == 0)
		return 0;
	touch(directory);
	code = label_path_open(directory, true, directory->reason, &path);
	if (!code)
		code = label_set(directory, path.fds[2], before, label);
	if (!code)
		directory->owner = *owner;
	label_path_close(directory, &path);
	return code;
}

/* A label that stays does no harm: the next run that writes to the directory replaces it. */
static void label_delete(const struct snapshot_directory *directory)
{
	const struct workspace *workspace = directory->workspace;
	char label[LABEL_BYTES];
	struct label_path path;
	struct reason ignored;

	label_write(&directory->owner, label);
	if (label_path_open(directory, false, &ignored, &path) == 0) {
		(void)workspace->place->calls->unlinkat(path.fds[2], label, 0);
		(void)workspace->place->calls->unlinkat(path.fds[1], directory->name, AT_REMOVEDIR);
		(void)workspace->place->calls->unlinkat(path.fds[0], path.model, AT_REMOVEDIR);
	}
	label_path_close(directory, &path);
}

/* ---- opening ----------------------------------------------------------------------------------------------------- */

int snapshot_directory_open(struct workspace *workspace, const char *name, bool creates, struct reason *reason,
                            struct snapshot_directory *ret_directory)
{
	const struct files_place *place = workspace->place;
	int code;

	*ret_directory = (struct snapshot_directory){ .workspace = workspace, .fd = -1, .reason = reason };
	snprintf(ret_directory->name, sizeof ret_directory->name, "%s", name);
	code = files_directory_open_in(place, workspace->cursor.fd, name, creates, &ret_directory->fd, reason);
	if (!code)
		code = label_read(ret_directory);
	return code ? code : files_names_list(place, ret_directory->fd, &steps_kind, &ret_directory->steps, reason);
}

void snapshot_directory_close(struct snapshot_directory *directory)
{
	if (directory->fd >= 0)
		directory->workspace->place->calls->close(directory->fd);
	free(directory->steps.items);
}

int snapshot_directory_clean(struct snapshot_directory *directory)
{
	files_temporaries_delete(directory->workspace->place, directory->fd);
	directory->steps.count = 0;
	return files_names_list(directory->workspace->place, directory->fd, &steps_kind, &directory->steps, directory->reason);
}

/* ---- moving ------------------------------------------------------------------------------------------------------ */

/* Moves the newest files until `count` are left. */
static int files_move(struct snapshot_directory *from, size_t count, const struct snapshot_directory *to)
{
	char name[RETENTION_NAME_BYTES];
	int code;

	touch(from);
	touch(to);
	for (; from->steps.count > count; from->steps.count--) {
		retention_name_write(from->steps.items[from->steps.count - 1].step, name);
		if (from->workspace->place->calls->renameat(from->fd, name, to->fd, name) != 0)
			return failed(from, "cannot archive the saved EMA", name);
	}
	code = synchronise(to);
	return code ? code : synchronise(from);
}

/* Creates "PROFILE.old-TIME". If that exists, it has other files, and the next second is taken. */
static int moved_create(const struct snapshot_directory *directory, char ret_name[STORED_NAME_BYTES])
{
	const struct workspace *workspace = directory->workspace;

	for (uint64_t i = 0; i < TIME_TRIES_MAX; i++) {
		snprintf(ret_name, STORED_NAME_BYTES, "%.*s.old-%" PRIu64, PROFILE_NAME_BYTES_MAX, directory->name,
		         workspace->job->wall_us / 1000000 + i);
		if (workspace->place->calls->mkdirat(workspace->cursor.fd, ret_name, 0700) == 0)
			return 0;
		if (errno != EEXIST)
			break;
	}
	return failed(directory, "cannot create", ret_name);
}

static void moved_note(struct moved_files *moved, const char *name, size_t count)
{
	const size_t used = strlen(moved->directories);

	moved->count += count;
	if (count > 0 && used + strlen(name) + 3 <= sizeof moved->directories)
		strcpy(stpcpy(moved->directories + used, used > 0 ? ", " : ""), name);
}

int snapshot_directory_split(struct snapshot_directory *directory, uint64_t step, const struct run_identity *owner)
{
	struct snapshot_directory moved;
	char name[STORED_NAME_BYTES];
	const size_t before = directory->steps.count;
	size_t count = 0;
	int code;

	while (step != NO_STEP && count < directory->steps.count && directory->steps.items[count].step <= step)
		count++;
	if (count == directory->steps.count)
		return 0;
	code = moved_create(directory, name);
	if (code)
		return code;
	code = snapshot_directory_open(directory->workspace, name, true, directory->reason, &moved);
	if (!code && owner)
		code = snapshot_directory_label(&moved, owner);
	if (!code)
		code = files_move(directory, count, &moved);
	moved_note(&directory->workspace->job->moved, name, before - directory->steps.count);
	snapshot_directory_close(&moved);
	return code;
}

int snapshot_directory_merge(struct snapshot_directory *directory, uint64_t step, const struct snapshot_directory *into)
{
	const size_t before = directory->steps.count;
	bool takes_all;
	int code;

	while (directory->steps.count > 0 && directory->steps.items[directory->steps.count - 1].step > step)
		directory->steps.count--;
	takes_all = directory->steps.count == before;
	code = files_move(directory, 0, into);
	return code || !takes_all ? code : snapshot_directory_delete(directory);
}

int snapshot_directory_delete(struct snapshot_directory *directory)
{
	const struct workspace *workspace = directory->workspace;
	const struct files_calls *calls = workspace->place->calls;
	char name[RETENTION_NAME_BYTES];
	int code = snapshot_directory_clean(directory);

	touch(directory);
	for (size_t i = 0; !code && i < directory->steps.count; i++) {
		retention_name_write(directory->steps.items[i].step, name);
		if (calls->unlinkat(directory->fd, name, 0) != 0 && errno != ENOENT)
			code = failed(directory, "cannot remove", name);
	}
	if (!code)
		code = synchronise(directory);
	if (code)
		return code;
	label_delete(directory);
	(void)calls->unlinkat(workspace->cursor.fd, directory->name, AT_REMOVEDIR);
	return 0;
}
