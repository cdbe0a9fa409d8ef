/*
 * See arrange.h.
 */
#include "daemon/io/store/arrange.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/run_list.h"
#include "daemon/core/failpoint.h"
#include "daemon/core/model/average_id.h"
#include "daemon/io/store/delete.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/snapshot_directory.h"

static int synchronise(const struct workspace *workspace, int fd, const char *name, struct reason *reason)
{
	return files_synchronise(workspace->place, fd) == 0 ? 0 : files_failed(workspace->place, reason, "synchronising the directory of", name);
}

void files_staging_name(const char *directory, char ret_name[STORED_NAME_BYTES])
{
	snprintf(ret_name, STORED_NAME_BYTES, "%.*s%%%%new", GENERATION_DIRECTORY_BYTES - 1, directory);
}

/* ---- deleting ---------------------------------------------------------------------------------------------------- */

struct removal {
	const struct files_place *place;
	int fd;
};

/* Removes a checkpoint that was quarantined or displaced: "...-....bad-1790000000". */
static int displaced_remove(void *context, const char *name)
{
	struct removal *removal = context;
	struct reason ignored;

	if (files_entry_of(name) == FILES_ENTRY_DISPLACED && !files_is_marked(removal->place, removal->fd, name))
		(void)files_checkpoint_delete(removal->place, removal->fd, name, &ignored);
	return 0;
}

int files_delete_checkpoints(struct workspace *workspace, const char *name, bool *ret_remains, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct files_names names = { NULL, 0, 0 };
	struct removal removal = { .place = place };
	char checkpoint[GENERATION_NAME_BYTES];
	struct reason why = { "" };
	int code = files_directory_open_in(place, workspace->all, name, false, &removal.fd, &why);

	*ret_remains = code != -ENOENT;
	store_job_touch(workspace->job, name);
	if (code)
		return code == -ENOENT ? 0 : reason_set(reason, code, "%s", why.text);
	files_leftovers_delete(place, removal.fd, &why);
	(void)files_directory_list(place, removal.fd, name, displaced_remove, &removal, &why);
	code = files_names_list(place, removal.fd, &files_checkpoints, &names, reason);
	for (size_t i = 0; !code && i < names.count; i++) {
		generation_name_write(&names.items[i], checkpoint);
		if (!files_is_marked(place, removal.fd, checkpoint))
			code = files_checkpoint_delete(place, removal.fd, checkpoint, reason);
	}
	free(names.items);
	if (!code)
		code = synchronise(workspace, removal.fd, name, reason);
	place->calls->close(removal.fd);
	*ret_remains = place->calls->unlinkat(workspace->all, name, AT_REMOVEDIR) != 0;
	return code;
}

/* ---- archiving --------------------------------------------------------------------------------------------------- */

/* The time and number that put a new archived directory after all others of its model, also if the clock was set back. */
struct stamp {
	const char *model;
	uint64_t archived_s, sequence;
};

static int stamp_raise(void *context, const char *name)
{
	struct stamp *stamp = context;
	struct stored_directory other;

	if (!strstr(name, "%%") || !stored_name_parse(name, &other) || strcmp(other.model, stamp->model) != 0)
		return 0;
	if (other.archived_s > stamp->archived_s || (other.archived_s == stamp->archived_s && other.sequence >= stamp->sequence))
		*stamp = (struct stamp){ stamp->model, other.archived_s, other.sequence + 1 };
	return 0;
}

int files_rename_archived(struct workspace *workspace, const char *name, char *ret_name, struct reason *reason)
{
	enum { TRIES_MAX = 9999 };
	const struct files_place *place = workspace->place;
	char in_place[GENERATION_DIRECTORY_BYTES], archived[STORED_NAME_BYTES], ignored[MODEL_NAME_BYTES_MAX + 1];
	struct stored_directory directory;
	struct stamp stamp = { directory.model, workspace->job->wall_us / 1000000, 1 };
	uint64_t step;
	int code = 0;

	(void)stored_name_parse(name, &directory);
	generation_directory_write(directory.model, in_place);
	/* The order of versions does not matter, and a score must not cost a listing of all names. */
	if (!version_name_parse(directory.model, ignored, &step))
		code = files_directory_list(place, workspace->all, "checkpoints", stamp_raise, &stamp, reason);
	for (uint32_t i = 0; !code; i++, stamp.sequence++) {
		const int bytes = snprintf(archived, sizeof archived, "%s%%%%old-%" PRIu64, in_place, stamp.archived_s);

		if (stamp.sequence > 1)
			snprintf(archived + bytes, sizeof archived - (size_t)bytes, "-%" PRIu64, stamp.sequence);
		if (place->calls->renameat(workspace->all, name, workspace->all, archived) == 0)
			break;
		if ((errno != ENOTEMPTY && errno != EEXIST) || i == TRIES_MAX)
			code = files_failed(place, reason, "archiving checkpoints as", archived);
	}
	if (code)
		return code;
	store_job_touch(workspace->job, name);
	store_job_touch(workspace->job, archived);
	if (ret_name)
		strcpy(ret_name, archived);
	return synchronise(workspace, workspace->all, archived, reason);
}

int files_archive(struct workspace *workspace, const char *name, uint64_t run_id, struct reason *reason)
{
	struct stored_directory directory;
	const struct run_summary *summary = &directory.summary;
	struct reason ignored, why = { "" };
	bool is_spent, remains = true;
	int code;

	(void)files_inspect_name(workspace, name, &directory, &ignored);
	is_spent = directory.state == STORED_KNOWN ? summary->is_blank || summary->run.id == run_id
	                                           : directory.state == STORED_EMPTY && directory.bytes == 0;
	stored_directory_finish(&directory);
	if (directory.state == STORED_GONE)
		return 0;
	if (is_spent)
		(void)files_delete_checkpoints(workspace, name, &remains, &ignored);
	code = remains ? files_rename_archived(workspace, name, NULL, &why) : synchronise(workspace, workspace->all, name, &why);
	/* If it could not be inspected, it may not even exist. */
	return code == 0 || code == -ENOENT ? 0 : reason_set(reason, code, "%s", why.text);
}

/* The id of a run that the first release has written depends on its place. Writes that id down before the run moves. */
static int identify(struct workspace *workspace, const char *name, struct reason *reason)
{
	struct stored_directory directory;
	const struct run_summary *run = &directory.summary;
	struct reason ignored;
	int fd, code;

	(void)files_inspect_name(workspace, name, &directory, &ignored);
	stored_directory_finish(&directory);
	if (!run->lacks_id)
		return 0;
	code = files_directory_open_in(workspace->place, workspace->all, name, false, &fd, reason);
	if (code)
		return code;
	code = files_checkpoint_identify(workspace->place, fd, &(struct generation_name){ run->step, run->version }, run->run.id, reason);
	workspace->place->calls->close(fd);
	return code;
}

int files_put_in_place(struct workspace *workspace, const char *name, uint64_t run_id, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	char in_place[GENERATION_DIRECTORY_BYTES];
	struct stored_directory directory;
	int code;

	(void)stored_name_parse(name, &directory);
	generation_directory_write(directory.model, in_place);
	store_job_touch(workspace->job, name);
	store_job_touch(workspace->job, in_place);
	code = identify(workspace, name, reason);
	if (code || (code = identify(workspace, in_place, reason)) != 0)
		return code;
	if (place->calls->exchange(workspace->all, name, in_place) == 0) {
		FAILPOINT("run-exchanged");
		/* The exchange must be on disk before the former directory may be deleted. */
		code = synchronise(workspace, workspace->all, in_place, reason);
		return code ? code : files_archive(workspace, name, run_id, reason);
	}
	if (errno != ENOENT && errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(place, reason, "exchanging", name);
	/* Without an exchange a crash may leave the place empty. Both runs are then listed as archived. */
	code = files_archive(workspace, in_place, run_id, reason);
	if (!code && place->calls->renameat(workspace->all, name, workspace->all, in_place) != 0)
		code = files_failed(place, reason, "renaming", name);
	return code ? code : synchronise(workspace, workspace->all, in_place, reason);
}

/* ---- abandoned checkpoints --------------------------------------------------------------------------------------- */

bool files_is_abandoned(const struct run_summary *run, const struct generation_name *checkpoint)
{
	return lineage_abandons(&run->lineage, checkpoint->version, checkpoint->step);
}

/* Leaves the abandoned checkpoints in the list. Those under the run's own id stay with it: nobody has archived them. */
static int abandoned_list(const struct files_place *place, int fd, const struct run_summary *run, struct files_names *names,
                          struct reason *reason)
{
	size_t count = 0;
	int code = files_names_list(place, fd, &files_checkpoints, names, reason);

	for (size_t i = 0; !code && i < names->count; i++) {
		uint64_t id = run->run.id;
		struct reason why = { "" };

		if (files_is_abandoned(run, &names->items[i]))
			code = files_run_id_read(place, fd, &names->items[i], &id, &why);
		if (code)
			code = code == STATUS_ECORRUPT ? 0 : reason_set(reason, code, "%s", why.text);
		if (id != run->run.id)
			names->items[count++] = names->items[i];
	}
	names->count = count;
	return code;
}

/* Moves checkpoints into the staging directory, newest first: the first one gives it its identity. */
static int abandoned_stage(struct workspace *workspace, int fd, const struct files_names *names, const char *staging,
                           struct reason *reason)
{
	const struct files_place *place = workspace->place;
	char name[GENERATION_NAME_BYTES];
	int to, code = files_directory_open_in(place, workspace->all, staging, true, &to, reason);

	if (code)
		return code;
	store_job_touch(workspace->job, workspace->job->directory);
	store_job_touch(workspace->job, staging);
	for (size_t i = names->count; !code && i-- > 0;) {
		generation_name_write(&names->items[i], name);
		if (place->calls->renameat(fd, name, to, name) != 0)
			code = files_failed(place, reason, "archiving the abandoned checkpoint", name);
		FAILPOINT("abandoned-moved");
	}
	if (!code)
		code = synchronise(workspace, to, staging, reason);
	place->calls->close(to);
	return code ? code : synchronise(workspace, fd, staging, reason);
}

/*
 * Whether a crash has kept the staged run from taking this run's place. It then stays staged: its trainer may come back, and would be
 * fenced if its run was archived.
 */
static bool was_replacing(const struct stored_directory *staged, const struct run_summary *run)
{
	const struct run_summary *other = &staged->summary;

	return staged->state == STORED_KNOWN && !other->is_blank && other->run.origin != run->run.origin &&
	       average_id_replaces(other->run.id, run->run.id);
}

static int checkpoints_arrange(struct workspace *workspace, const struct run_summary *run, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct files_names names = { NULL, 0, 0 };
	struct stored_directory staged;
	char staging[STORED_NAME_BYTES];
	int fd, code;

	files_staging_name(workspace->job->directory, staging);
	code = files_inspect_name(workspace, staging, &staged, reason);
	stored_directory_finish(&staged);
	if (!code)
		code = files_directory_open_in(place, workspace->all, workspace->job->directory, false, &fd, reason);
	if (code)
		return code;
	code = abandoned_list(place, fd, run, &names, reason);
	/* What a crash has left there is completed if it is a part of these abandoned steps, and else archived by itself. */
	if (!code && names.count > 0 && staged.summary.run.id != run->run.parent)
		code = files_archive(workspace, staging, run->run.id, reason);
	if (!code && names.count > 0)
		code = abandoned_stage(workspace, fd, &names, staging, reason);
	place->calls->close(fd);
	free(names.items);
	if (code || (names.count == 0 && was_replacing(&staged, run)))
		return code;
	return files_archive(workspace, staging, run->run.id, reason);
}

/* ---- snapshot= files --------------------------------------------------------------------------------------------- */

static bool has_snapshots(const struct run_summary *run, const char *profile)
{
	for (uint32_t p = 0; p < run->profile_count; p++)
		if (strcmp(run->profiles[p], profile) == 0)
			return run->snapshot_steps[p] != NO_STEP;
	return false;
}

/* As run_list_common_step. The name's other runs are only read if one of them may be the link between these two. */
static int common_step_find(struct workspace *workspace, struct run_identity one, struct run_identity other, uint64_t *ret_step,
                            struct reason *reason)
{
	struct run_list runs = { .items = NULL };
	struct inventory found;
	int code;

	*ret_step = run_list_common_step(NULL, one, other);
	if (*ret_step != NO_STEP || (one.parent == 0 && other.parent == 0))
		return 0;
	code = files_inspect_model(workspace, &found, reason);
	if (!code && run_list_make(&found, workspace->job->name, NULL, &runs) != 0)
		code = reason_set(reason, -ENOMEM, "%s", status_text(-ENOMEM));
	*ret_step = run_list_common_step(&runs, one, other);
	run_list_finish(&runs);
	inventory_finish(&found);
	return code;
}

/* Leaves only the files in a profile's directory that the run has written, or has in common with their owner. */
static int foreign_move(struct snapshot_directory *directory, const struct run_summary *run)
{
	const struct run_identity owner = directory->owner;
	uint64_t common = NO_STEP;
	int code = 0;

	if (owner.id == run->run.id || (owner.id == 0 && directory->steps.count == 0))
		return 0;
	if (owner.id != 0)
		code = common_step_find(directory->workspace, run->run, owner, &common, directory->reason);
	if (!code && (owner.id != 0 || !has_snapshots(run, directory->name)))
		code = snapshot_directory_split(directory, common, owner.id != 0 ? &owner : NULL);
	if (code)
		return code;
	return directory->steps.count > 0 ? snapshot_directory_label(directory, &run->run) : snapshot_directory_delete(directory);
}

static int own_return(struct snapshot_directory *directory, const struct run_summary *run, const char *profile)
{
	struct snapshot_directory in_place;
	int code;

	if (directory->owner.id != run->run.id)
		return 0;
	code = snapshot_directory_open(directory->workspace, profile, true, directory->reason, &in_place);
	if (!code)
		code = snapshot_directory_label(&in_place, &run->run);
	if (!code)
		code = snapshot_directory_merge(directory, &in_place);
	snapshot_directory_close(&in_place);
	return code;
}

static int snapshots_arrange(struct workspace *workspace, enum arrangement what, const struct run_summary *run, struct reason *reason)
{
	struct inventory found = { .items = NULL };
	int code = files_list_snapshots(workspace, workspace->job->name, &found, reason);

	/* The first pass clears the places, the second fills them. */
	for (uint32_t pass = 0; pass < (what >= ARRANGE_ALL ? 2 : 1); pass++) {
		for (size_t i = 0; !code && i < found.count; i++) {
			const struct stored_directory *at = found.items[i];
			struct snapshot_directory directory;
			struct reason ignored;

			if (at->is_in_place != (pass == 0))
				continue;
			code = snapshot_directory_open(workspace, at->name, false, &ignored, &directory);
			directory.reason = reason;
			if (code == -ENOTDIR || code == -ELOOP)
				code = 0;
			else if (code)
				*reason = ignored;
			else
				code = pass == 0 ? foreign_move(&directory, run) : own_return(&directory, run, at->summary.profiles[0]);
			snapshot_directory_close(&directory);
		}
	}
	inventory_finish(&found);
	return code;
}

/* ---- versions ---------------------------------------------------------------------------------------------------- */

/* Whether all best versions are in place. Checking that is cheaper than listing all names. */
static bool versions_are_in_place(struct workspace *workspace, const struct run_summary *run)
{
	char version[MODEL_NAME_BYTES_MAX + 1], name[GENERATION_DIRECTORY_BYTES];
	struct stored_directory there;
	struct reason ignored;

	for (size_t k = 0; k < run->kept_count; k++) {
		if (!run->kept[k].is_best || !version_name_write(workspace->job->name, run->kept[k].step, version))
			continue;
		generation_directory_write(version, name);
		(void)files_inspect_name(workspace, name, &there, &ignored);
		stored_directory_finish(&there);
		if (there.summary.run.id != (run->kept[k].writer ? run->kept[k].writer : run->run.id))
			return false;
	}
	return true;
}

static int versions_arrange(struct workspace *workspace, const struct run_summary *run, struct reason *reason)
{
	struct inventory found;
	int code = files_inspect_model(workspace, &found, reason);

	for (size_t k = 0; !code && k < run->kept_count; k++) {
		const size_t index = inventory_version(&found, workspace->job->name, &run->run, &run->kept[k]);
		const struct stored_directory *version = index == SIZE_MAX ? NULL : found.items[index], *there;

		if (!version || version->is_in_place)
			continue;
		/* Somebody may have trained on from the version that is there. */
		there = inventory_in_place(&found, version->model);
		if (!there || there->state != STORED_KNOWN || stored_is_version(there))
			code = files_put_in_place(workspace, version->name, 0, reason);
	}
	inventory_finish(&found);
	return code;
}

int files_arrange(struct workspace *workspace, enum arrangement what, struct reason *reason)
{
	struct stored_directory current;
	const struct run_summary *run = &current.summary;
	int code = files_inspect_name(workspace, workspace->job->directory, &current, reason);

	if (code || current.state != STORED_KNOWN || run->scored) {
		stored_directory_finish(&current);
		return code;
	}
	code = checkpoints_arrange(workspace, run, reason);
	if (!code && what >= ARRANGE_SNAPSHOTS)
		code = snapshots_arrange(workspace, what, run, reason);
	if (!code && (what == ARRANGE_RESTORED || (what == ARRANGE_ALL && !versions_are_in_place(workspace, run))))
		code = versions_arrange(workspace, run, reason);
	stored_directory_finish(&current);
	return code;
}

void files_arrange_all(const struct files_place *place, struct store_job *job)
{
	struct workspace workspace;
	struct reason why = { "" };
	int code = workspace_open(place, job, false, &why, &workspace);

	if (!code)
		code = files_arrange(&workspace, ARRANGE_ALL, &why);
	if (code && !job->reason.text[0])
		reason_set(&job->reason, 0, "its snapshot= files and best versions may not be in place: %.300s", why.text);
	workspace_close(&workspace);
}
