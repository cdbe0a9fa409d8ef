/*
 * See runs.h.
 */
#include "daemon/io/store/runs.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/run_list.h"
#include "daemon/core/failpoint.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/io/store/arrange.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/snapshot_directory.h"

/* A name as it is on disk now. */
struct survey {
	struct workspace workspace;
	struct inventory inventory;
	struct run_list runs;
};

/* survey_end must follow, also after a failure. Without a state directory the name has no runs. */
static int survey_begin(const struct files_place *place, struct store_job *job, struct survey *survey)
{
	int code;

	*survey = (struct survey){ .runs.items = NULL };
	code = workspace_open(place, job, false, &job->reason, &survey->workspace);
	if (code == -ENOENT) {
		job->reason.text[0] = '\0';
		code = 0;
	} else if (!code) {
		code = files_inspect_model(&survey->workspace, &survey->inventory, &job->reason);
	}
	if (!code && run_list_make(&survey->inventory, job->name, NULL, &survey->runs) != 0)
		code = reason_set(&job->reason, -ENOMEM, "%s", status_text(-ENOMEM));
	return code;
}

static void survey_end(struct survey *survey)
{
	run_list_finish(&survey->runs);
	inventory_finish(&survey->inventory);
	workspace_close(&survey->workspace);
}

/* ---- recognizing ------------------------------------------------------------------------------------------------- */

static int run_recognize(const struct workspace *workspace, const struct stored_directory *directory, struct job_recognize *ret_answer)
{
	const struct generation_name newest = { directory->summary.step, directory->summary.version };
	struct generation *manifest = malloc(sizeof *manifest);
	struct reason *reason = &workspace->job->reason;
	int fd, code = manifest ? files_directory_open_in(workspace->place, workspace->all, directory->name, false, &fd, reason) : -ENOMEM;

	if (!code) {
		code = files_checkpoint_decode(workspace->place, fd, &newest, manifest, reason);
		workspace->place->calls->close(fd);
	}
	if (!code) {
		ret_answer->run_id = directory->summary.run.id;
		ret_answer->last_step = newest.step;
		ret_answer->result = seen_find(manifest->seen, newest.step, ret_answer->weights, &ret_answer->step);
		generation_finish(manifest);
	}
	free(manifest);
	return code;
}

/* A run that could be resumed from the weights is a better answer than one that only began with them. */
static int match_rank(enum seen_result result)
{
	return result == SEEN_NEWEST || result == SEEN_EARLIER ? 3 : result == SEEN_FIRST ? 2 : result == SEEN_NOT;
}

int files_runs_recognize(const struct files_place *place, struct store_job *job)
{
	struct job_recognize *best = &job->recognize;
	struct survey survey;
	int code = survey_begin(place, job, &survey);

	best->result = SEEN_NOTHING;
	for (size_t i = 0; !code && i < survey.runs.count && match_rank(best->result) < match_rank(SEEN_NEWEST); i++) {
		const struct stored_directory *directory = survey.runs.items[i].directory;
		struct job_recognize answer = { .weights = best->weights, .current_id = best->current_id };

		if (directory->state != STORED_KNOWN || directory->summary.run.id == best->current_id || directory->summary.is_blank)
			continue;
		code = run_recognize(&survey.workspace, directory, &answer);
		if (!code && match_rank(answer.result) > match_rank(best->result))
			*best = answer;
	}
	survey_end(&survey);
	return code;
}

/* ---- restoring --------------------------------------------------------------------------------------------------- */

/* Labels the snapshot= files of earlier releases while their places still say whose they are. */
static int snapshots_label(struct survey *survey)
{
	struct reason *reason = &survey->workspace.job->reason;
	int code = 0;

	for (size_t i = 0; !code && i < survey->inventory.count; i++) {
		const struct stored_directory *at = survey->inventory.items[i];
		const struct stored_run *owner = survey->runs.owners[i].run;
		struct snapshot_directory directory;

		if (at->kind != STORED_SNAPSHOTS || at->state != STORED_KNOWN || at->summary.run.id != 0 || !owner)
			continue;
		code = workspace_snapshots(&survey->workspace, at->model, false, reason);
		if (code)
			break;
		code = snapshot_directory_open(&survey->workspace, at->name, false, reason, &directory);
		if (!code)
			code = snapshot_directory_label(&directory, &owner->directory->summary.run);
		snapshot_directory_close(&directory);
	}
	return code;
}

/* Moves the checkpoints of the steps that two runs have in common to the one that is about to be current. The other keeps its newest. */
static int common_checkpoints_move(struct survey *survey, const struct stored_directory *from, const struct stored_directory *to)
{
	const uint64_t common = run_list_common_step(&survey->runs, from->summary.run, to->summary.run);
	const struct files_place *place = survey->workspace.place;
	struct reason *reason = &survey->workspace.job->reason;
	struct files_names names = { NULL, 0, 0 };
	char name[GENERATION_NAME_BYTES];
	int source = -1, target = -1, code;

	if (common == NO_STEP)
		return 0;
	code = files_directory_open_in(place, survey->workspace.all, from->name, false, &source, reason);
	if (!code)
		code = files_directory_open_in(place, survey->workspace.all, to->name, false, &target, reason);
	if (!code)
		code = files_names_list(place, source, &files_checkpoints, &names, reason);
	for (size_t i = 0; !code && i < names.count; i++) {
		const struct generation_name *at = &names.items[i];

		if (at->step > common || at->version >= to->summary.version || at->version >= from->summary.version ||
		    files_is_abandoned(&to->summary, at) || files_is_abandoned(&from->summary, at))
			continue;
		generation_name_write(at, name);
		if (place->calls->renameat(source, name, target, name) != 0 && errno != ENOTEMPTY && errno != EEXIST)
			code = files_failed(place, reason, "moving the checkpoint", name);
	}
	if (!code && (files_synchronise(place, target) != 0 || files_synchronise(place, source) != 0))
		code = files_failed(place, reason, "synchronising", to->name);
	if (source >= 0)
		place->calls->close(source);
	if (target >= 0)
		place->calls->close(target);
	free(names.items);
	return code;
}

/* An archived run goes before a current one with the same id. */
static const struct stored_directory *restored_find(const struct run_list *runs, uint64_t id)
{
	const struct stored_run *run = run_list_find_archived(runs, id);

	if (!run && runs->count > 0 && runs->items[0].directory->summary.run.id == id)
		run = runs->items;
	return run ? run->directory : NULL;
}

/*
 * The exchange leaves the current run under the target's name, where a crash may leave it. So that name must be the newest one of all
 * archived runs first, also newer than that of a run which a crash has left staged.
 */
static int exchange(struct workspace *workspace, const struct stored_directory *target)
{
	struct store_job *job = workspace->job;
	char name[STORED_NAME_BYTES];
	int code = 0;

	files_staging_name(job->directory, name);
	if (strcmp(target->name, name) != 0) {
		code = files_archive(workspace, name, 0, &job->reason);
		if (!code)
			code = files_rename_archived(workspace, target->name, name, &job->reason);
	}
	return code ? code : files_put_in_place(workspace, name, 0, &job->reason);
}

int files_run_restore(const struct files_place *place, struct store_job *job)
{
	const struct stored_directory *target, *current;
	struct survey survey;
	int code = survey_begin(place, job, &survey);

	target = restored_find(&survey.runs, job->restore.run_id);
	current = inventory_in_place(&survey.inventory, job->name);
	if (!code && !target)
		code = reason_set(&job->reason, STATUS_ENOVERSION, "run %016" PRIx64 " of '%s' is not on disk any more", job->restore.run_id,
		                  job->name);
	if (!code) {
		job->restore.step = target->summary.step;
		code = snapshots_label(&survey);
	}
	if (!code && target != current && current && current->state == STORED_KNOWN)
		code = common_checkpoints_move(&survey, current, target);
	if (!code && target != current)
		code = exchange(&survey.workspace, target);
	FAILPOINT("run-restored");
	/* The run is current by now. If its other files cannot follow, that is a warning, and loading the run tries again. */
	if (!code)
		(void)files_arrange(&survey.workspace, ARRANGE_RESTORED, &job->reason);
	survey_end(&survey);
	return code;
}

/* ---- deleting ---------------------------------------------------------------------------------------------------- */

static int snapshots_delete(struct workspace *workspace, const struct stored_directory *at, struct reason *reason)
{
	struct snapshot_directory directory;
	const char *slash = strrchr(at->model, '/');
	int code = workspace_snapshots(workspace, at->model, false, reason);

	if (code)
		return code;
	code = snapshot_directory_open(workspace, at->name, false, reason, &directory);
	if (!code)
		code = snapshot_directory_delete(&directory);
	snapshot_directory_close(&directory);
	/* This fails while the model has other directories. */
	(void)workspace->place->calls->unlinkat(workspace->cursor.parent, slash ? slash + 1 : at->model, AT_REMOVEDIR);
	return code;
}

/*
 * The order leaves nothing behind unnoticed after a crash: the scan finds snapshot= files only through a directory of checkpoints, and
 * a run must not outlive the versions that it lists.
 */
static uint32_t deletion_pass(const struct stored_directory *directory)
{
	return directory->kind == STORED_SNAPSHOTS ? 0 : stored_is_version(directory) ? 2 : 1;
}

/* Goes on after a failure, and returns the first. */
static int inventory_delete(struct workspace *workspace, struct inventory *inventory)
{
	struct stored_directory *current = inventory_in_place(inventory, workspace->job->name);
	struct reason *reason = &workspace->job->reason;
	int first = 0;

	/* The name is free after this one rename, so neither a crash nor a mark brings the run back at an older checkpoint. */
	if (current && (current->state != STORED_EMPTY || current->bytes > 0 || workspace->job->kind == JOB_DELETE) &&
	    (workspace->job->kind == JOB_REMOVE || !stored_is_version(current)))
		first = files_rename_archived(workspace, workspace->job->directory, current->name, reason);
	if (first)
		return first;
	for (uint32_t pass = 0; pass < 3; pass++) {
		for (size_t i = 0; i < inventory->count; i++) {
			const struct stored_directory *at = inventory->items[i];
			struct reason why = { "" };
			bool remains = false;
			int code;

			if (deletion_pass(at) != pass || at->state == STORED_GONE)
				continue;
			code = pass == 0 ? snapshots_delete(workspace, at, &why) : files_delete_checkpoints(workspace, at->name, &remains, &why);
			FAILPOINT("directory-deleted");
			if (code && !first)
				first = reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
			else if (remains && !first)
				reason_set(reason, 0, "'checkpoints/%s' stays on disk: it has marked checkpoints, or files that emad has not written",
				           at->name);
		}
	}
	if (!first && workspace->all >= 0 && files_synchronise(workspace->place, workspace->all) != 0)
		first = files_failed(workspace->place, reason, "synchronising", "checkpoints");
	return first;
}

int files_name_remove(const struct files_place *place, struct store_job *job)
{
	struct survey survey;
	int code = survey_begin(place, job, &survey);

	if (!code && job->remove.run_id != 0)
		code = files_run_check(place, survey.workspace.all, job, job->remove.run_id, job->remove.is_first);
	run_list_finish(&survey.runs);
	/* "MODEL@STEP" is a model of its own if somebody has trained on from it, or if that cannot be ruled out. */
	for (size_t i = survey.inventory.count; i-- > 0;) {
		const struct stored_directory *at = survey.inventory.items[i];

		if (at->state == STORED_GONE || (strcmp(at->model, job->name) != 0 && !stored_is_version(at) && at->state != STORED_EMPTY))
			inventory_remove(&survey.inventory, i);
	}
	job->remove.has_found = survey.inventory.count > 0;
	if (!code && job->remove.has_found)
		code = inventory_delete(&survey.workspace, &survey.inventory);
	survey_end(&survey);
	return code;
}

/* Checks that each directory still holds the run that the catalog saw there. */
static int owners_check(struct workspace *workspace, struct inventory *expected)
{
	int code = 0;

	for (size_t i = 0; i < expected->count; i++) {
		struct stored_directory *at = expected->items[i], now;

		if (at->kind == STORED_CHECKPOINTS) {
			store_job_touch(workspace->job, at->name);
			(void)stored_name_parse(at->name, &now);
		} else {
			store_job_touch_snapshots(workspace->job, at->model, at->name);
			(void)snapshots_name_parse(at->model, at->name, &now);
		}
		if (code)
			continue;
		code = files_inspect(workspace, &now, &workspace->job->reason);
		stored_directory_finish(&now);
		if (!code && (now.state != at->state || now.summary.run.id != at->summary.run.id || now.summary.version != at->summary.version))
			code = reason_set(&workspace->job->reason, STATUS_EBUSY, "'%s' has changed meanwhile: try again", at->name);
	}
	return code;
}

int files_directories_delete(const struct files_place *place, struct store_job *job)
{
	struct inventory expected = job->directories;
	struct workspace workspace;
	int code;

	job->directories = (struct inventory){ .items = NULL };
	code = workspace_open(place, job, false, &job->reason, &workspace);
	if (!code)
		code = owners_check(&workspace, &expected);
	if (!code)
		code = inventory_delete(&workspace, &expected);
	workspace_close(&workspace);
	inventory_finish(&expected);
	return code;
}
