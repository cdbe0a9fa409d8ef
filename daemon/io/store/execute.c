/*
 * See execute.h.
 */
#include "daemon/io/store/execute.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "daemon/core/failpoint.h"
#include "daemon/io/store/checkpoint_write.h"
#include "daemon/io/store/delete.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/snapshot_directory.h"

static int synchronise(const struct workspace *workspace, int fd, const char *name, struct reason *reason)
{
	if (files_synchronise(workspace->place, fd) == 0)
		return 0;
	return files_failed(workspace->place, reason, "cannot sync the directory of", name);
}

/* ---- directories ------------------------------------------------------------------------------------------------- */

/* Opens a directory below "checkpoints", and makes it if necessary. */
static int directory_make(const struct workspace *workspace, const char *name, int *ret_fd, struct reason *reason)
{
	const int code = files_directory_open_in(workspace->place, workspace->all, name, true, ret_fd, reason);

	if ((code != -ENOTDIR && code != -ELOOP) || !files_foreign_move(workspace->place, workspace->all, name, reason))
		return code;
	return files_directory_open_in(workspace->place, workspace->all, name, true, ret_fd, reason);
}

/* A rename fails with ENOTDIR for its source too, so this looks at the target before it moves that aside. */
static bool target_free(const struct workspace *workspace, const char *target, struct reason *reason)
{
	struct reason ignored;
	int fd, code = files_directory_open_in(workspace->place, workspace->all, target, false, &fd, &ignored);

	if (!code)
		workspace->place->calls->close(fd);
	return (code == -ENOTDIR || code == -ELOOP) &&
	       files_foreign_move(workspace->place, workspace->all, target, reason);
}

static int directory_rename(struct workspace *workspace, const char *name, const char *target, struct reason *reason)
{
	const struct files_calls *calls = workspace->place->calls;

	store_job_touch(workspace->job, name);
	store_job_touch(workspace->job, target);
	if (calls->renameat(workspace->all, name, workspace->all, target) != 0 &&
	    (errno != ENOTDIR || !target_free(workspace, target, reason) ||
	     calls->renameat(workspace->all, name, workspace->all, target) != 0))
		return files_failed(workspace->place, reason, "cannot rename", name);
	return synchronise(workspace, workspace->all, target, reason);
}

static int directories_exchange(struct workspace *workspace, const struct plan_step *step, struct reason *reason)
{
	struct plan_step renames[3];
	struct reason ignored;
	int code = 0;

	store_job_touch(workspace->job, step->directory);
	store_job_touch(workspace->job, step->target);
	if (workspace->place->calls->exchange(workspace->all, step->directory, step->target) == 0) {
		FAILPOINT("run-exchanged");
		return synchronise(workspace, workspace->all, step->target, reason);
	}
	if (errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(workspace->place, reason, "cannot replace", step->directory);
	plan_exchange_by_renames(step, renames);
	for (size_t i = 0; !code && i < 3; i++)
		code = directory_rename(workspace, renames[i].directory, renames[i].target, reason);
	/* The name must not stay without a directory. This fails, as it should, if the new one is in place already. */
	if (code)
		(void)directory_rename(workspace, renames[0].target, renames[0].directory, &ignored);
	return code;
}

static int directory_delete(struct workspace *workspace, const struct plan_step *step, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct reason why = {""};
	int fd, code = files_directory_open_in(place, workspace->all, step->directory, false, &fd, &why);

	store_job_touch(workspace->job, step->directory);
	if (!code) {
		code = files_checkpoints_delete(place, fd, &why);
		if (!code)
			code = synchronise(workspace, fd, step->directory, &why);
		place->calls->close(fd);
	}
	if (place->calls->unlinkat(workspace->all, step->directory, AT_REMOVEDIR) == 0 || errno == ENOENT)
		return synchronise(workspace, workspace->all, step->directory, reason);
	if (files_claim_check(place, reason) != 0)
		return STATUS_EBUSY;
	if (step->kind == PLAN_DISCARD)
		return directory_rename(workspace, step->directory, step->target, reason);
	if (code)
		return reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
	return reason_set(reason, 0,
			  "'checkpoints/%s' was not deleted completely: it has files that you marked to be kept, "
			  "that are not emad's, or that are in use. Delete it by hand if you need the space",
			  step->directory);
}

/* ---- checkpoints ------------------------------------------------------------------------------------------------- */

static int checkpoint_write(struct workspace *workspace, const char *name, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct store_job *job = workspace->job;
	/* If the run has a checkpoint there, the directory's name was synchronised before. */
	const bool is_new = job->save.is_first || strcmp(name, job->directory) != 0;
	int fd, code = is_new ? -ENOENT : files_directory_open_in(place, workspace->all, name, false, &fd, reason);

	if (code == -ENOENT || code == -ENOTDIR || code == -ELOOP) {
		reason->text[0] = '\0';
		code = directory_make(workspace, name, &fd, reason);
	}
	if (code)
		return code;
	code = files_checkpoint_write(place, fd, job, reason);
	place->calls->close(fd);
	if (!code)
		store_job_touch(job, name);
	else if (strcmp(name, job->directory) != 0 || job->save.as == SAVE_VERSION)
		(void)place->calls->unlinkat(workspace->all, name, AT_REMOVEDIR);
	return code;
}

static int checkpoint_thin(struct workspace *workspace, int fd, const struct plan_step *step, const char *name,
			   struct reason *reason)
{
	const struct retained thinned = {.step = step->checkpoint.step, .verdict = RETENTION_CHECKPOINT_KEEP};
	int code = step->heir.version ? files_checkpoint_mark(workspace->place, fd, &step->heir, true, reason) : 0;

	if (!code)
		code = files_checkpoint_delete(workspace->place, fd, name, reason);
	/* The undo deletes its note next, after which a checkpoint that a power cut brings back would be final. */
	if (!code && workspace->job->kind == JOB_UNDO)
		code = synchronise(workspace, fd, name, reason);
	if (!code && workspace->job->kind == JOB_SAVE)
		thinned_add(&workspace->job->save.thinned, &thinned);
	return code;
}

static int checkpoint_move(struct workspace *workspace, int fd, const char *name, const char *target,
			   struct reason *reason)
{
	const struct files_place *place = workspace->place;
	int to, code = directory_make(workspace, target, &to, reason);

	if (code)
		return code;
	store_job_touch(workspace->job, target);
	if (place->calls->renameat(fd, name, to, name) != 0)
		code = files_failed(place, reason, "cannot move the checkpoint", name);
	FAILPOINT("abandoned-moved");
	if (!code)
		code = synchronise(workspace, to, name, reason);
	place->calls->close(to);
	return code ? code : synchronise(workspace, fd, name, reason);
}

static int checkpoint_change(struct workspace *workspace, const struct plan_step *step, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	char name[GENERATION_NAME_BYTES];
	int fd, code = files_directory_open_in(place, workspace->all, step->directory, false, &fd, reason);

	if (code)
		return code;
	store_job_touch(workspace->job, step->directory);
	generation_name_write(&step->checkpoint, name);
	if (step->kind == PLAN_DISPLACE)
		code = files_checkpoint_displace(place, fd, name, workspace->job->wall_us, reason);
	else if (step->kind == PLAN_THIN)
		code = checkpoint_thin(workspace, fd, step, name, reason);
	else if (step->kind == PLAN_IDENTIFY)
		code = files_checkpoint_identify(place, fd, &step->checkpoint, step->run.id, reason);
	else if (step->kind == PLAN_RESCORE)
		code = files_checkpoint_rescore(place, fd, &step->heir, &step->checkpoint, reason);
	else
		code = checkpoint_move(workspace, fd, name, step->target, reason);
	place->calls->close(fd);
	return code;
}

/* ---- snapshot= files --------------------------------------------------------------------------------------------- */

static int snapshots_merge(struct snapshot_directory *directory, const struct plan_step *step)
{
	struct snapshot_directory target;
	int code = snapshot_directory_open(directory->workspace, step->target, true, directory->reason, &target);

	if (!code)
		code = snapshot_directory_label(&target, &step->run);
	if (!code)
		code = snapshot_directory_merge(directory, step->last_step, &target);
	snapshot_directory_close(&target);
	return code;
}

static int snapshots_change(struct workspace *workspace, const struct plan_step *step, struct reason *reason)
{
	const char *model = workspace->job->name, *slash = strrchr(model, '/');
	struct snapshot_directory directory;
	int code = workspace_snapshots(workspace, model, false, reason);

	if (code)
		return code;
	code = snapshot_directory_open(workspace, step->directory, false, reason, &directory);
	if (code == -ENOENT && step->kind == PLAN_DELETE_SNAPSHOTS) /* a merge has taken all its files */
		code = reason_set(reason, 0, "%s", "");
	else if (!code && step->kind == PLAN_LABEL)
		code = snapshot_directory_label(&directory, &step->run);
	else if (!code && step->kind == PLAN_SPLIT)
		code = snapshot_directory_split(&directory, step->last_step, step->run.id ? &step->run : NULL);
	else if (!code && step->kind == PLAN_MERGE)
		code = snapshots_merge(&directory, step);
	else if (!code)
		code = snapshot_directory_delete(&directory);
	snapshot_directory_close(&directory);
	/* This fails while the model has other directories. */
	if (step->kind == PLAN_DELETE_SNAPSHOTS)
		(void)workspace->place->calls->unlinkat(workspace->cursor.parent, slash ? slash + 1 : model,
							AT_REMOVEDIR);
	return code;
}

/* ---- plans ------------------------------------------------------------------------------------------------------- */

int files_step_take(struct workspace *workspace, const struct plan_step *step, struct reason *reason)
{
	const int code = files_claim_check(workspace->place, reason);

	workspace_forget(workspace);
	if (code)
		return code;
	switch (step->kind) {
	case PLAN_WRITE:
		return checkpoint_write(workspace, step->directory, reason);
	case PLAN_DISPLACE:
	case PLAN_THIN:
	case PLAN_IDENTIFY:
	case PLAN_RESCORE:
	case PLAN_MOVE:
		return checkpoint_change(workspace, step, reason);
	case PLAN_RENAME:
		return directory_rename(workspace, step->directory, step->target, reason);
	case PLAN_EXCHANGE:
		return directories_exchange(workspace, step, reason);
	case PLAN_DELETE:
	case PLAN_DISCARD:
		return directory_delete(workspace, step, reason);
	case PLAN_LABEL:
	case PLAN_SPLIT:
	case PLAN_MERGE:
	case PLAN_DELETE_SNAPSHOTS:
		break;
	}
	return snapshots_change(workspace, step, reason);
}

int files_plan_make(struct workspace *workspace, void (*planner)(struct store_plan *plan), struct store_plan *ret_plan,
		    struct reason *reason)
{
	for (;;) {
		int code;

		*ret_plan = (struct store_plan){.job = workspace->job, .survey = &workspace->survey};
		planner(ret_plan);
		if (plan_is_complete(ret_plan))
			break;
		code = files_survey(workspace, ret_plan, reason);
		if (code)
			return code;
		plan_finish(ret_plan);
	}
	if (ret_plan->reason.text[0])
		*reason = ret_plan->reason;
	return ret_plan->error;
}

int files_plan_run(struct workspace *workspace, void (*planner)(struct store_plan *plan), struct reason *reason)
{
	const bool deletes = workspace->job->kind == JOB_REMOVE || workspace->job->kind == JOB_DELETE;
	struct store_plan plan;
	int code = files_plan_make(workspace, planner, &plan, reason);
	bool continues = code == 0;

	for (size_t i = 0; continues && i < plan.count; i++) {
		const struct plan_step *step = &plan.steps[i];
		struct reason why = {""};
		const int failure = files_step_take(workspace, step, &why);

		if (!code && (failure || why.text[0]))
			reason_set(reason, 0, "%s%s", failure && step->is_optional ? "cleanup failed: " : "",
				   why.text[0] ? why.text : status_text(failure));
		if (!code && !step->is_optional)
			code = failure;
		/* One directory that cannot be deleted does not keep the others. */
		if (deletes && step->kind != PLAN_RENAME)
			FAILPOINT("directory-deleted");
		else
			continues = code == 0;
	}
	plan_finish(&plan);
	return code;
}

void files_tidy(const struct files_place *place, struct store_job *job)
{
	static void (*const planners[])(struct store_plan * plan) = {plan_tidy_checkpoints, plan_tidy_staging,
								     plan_tidy_snapshots, plan_tidy_versions};
	struct reason why = {""};
	struct workspace workspace;
	int code = workspace_open(place, job, false, &why, &workspace);

	for (size_t i = 0; !code && i < sizeof planners / sizeof planners[0]; i++)
		code = files_plan_run(&workspace, planners[i], &why);
	workspace_close(&workspace);
	if (code)
		reason_set(&job->reason, 0, "cleanup failed: %.300s", why.text);
	else if (why.text[0])
		job->reason = why;
}
