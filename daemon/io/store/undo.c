/*
 * See undo.h.
 */
#include "daemon/io/store/undo.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/failpoint.h"
#include "daemon/core/store/undo_note.h"
#include "daemon/io/store/execute.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/write.h"

/* Only the daemon that has the claim on the name writes here, so one temporary name is enough. */
static const char NOTE[] = "runs", TEMPORARY[] = ".runs.tmp";

enum { NOTE_BYTES_MAX = 1 << 24 };

/* Opens "checkpoints/MODEL%%SUFFIX". */
static int directory_open(struct workspace *workspace, const char *suffix, bool makes, int *ret_fd,
			  struct reason *reason)
{
	char name[STORED_NAME_BYTES];

	stored_name_write(workspace->job->directory, suffix, name);
	store_job_touch(workspace->job, name);
	workspace_forget(workspace);
	return files_directory_open_in(workspace->place, workspace->all, name, makes, ret_fd, reason);
}

static int note_write(struct workspace *workspace, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	char *text = undo_note_format(&workspace->job->undo);
	int fd, code = text ? directory_open(workspace, STORED_UNDO, true, &fd, reason) : -ENOMEM;

	if (!code) {
		const struct files_content content = {NOTE, (const uint8_t *)text, strlen(text), NULL};

		(void)place->calls->unlinkat(fd, TEMPORARY, 0);
		code = files_file_write(place, fd, TEMPORARY, &content, reason);
		if (!code &&
		    (place->calls->renameat(fd, TEMPORARY, fd, NOTE) != 0 || files_synchronise(place, fd) != 0))
			code = files_failed(place, reason,
					    "if this job exits before its first update, you may have to restore the "
					    "previous run with emactl's rollback command. Cause: cannot write",
					    NOTE);
		place->calls->close(fd);
	}
	free(text);
	return code;
}

/* A note that is missing or damaged was never complete, so nothing has been displaced. It leaves `noted` empty. */
static int note_read(struct workspace *workspace, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct reason why = {""};
	char *text = NULL;
	uint64_t bytes = 0;
	int directory, fd, code = directory_open(workspace, STORED_UNDO, false, &directory, &why);

	if (!code) {
		code = files_file_open(place, directory, NOTE, &bytes, &fd, &why);
		place->calls->close(directory);
	}
	if (!code) {
		text = bytes <= NOTE_BYTES_MAX ? calloc(bytes + 1, 1) : NULL;
		code = text ? files_bytes_read(place, fd, NOTE, (uint8_t *)text, bytes, &why) : -ENOMEM;
		place->calls->close(fd);
	}
	if (!code)
		code = undo_note_parse(text, &workspace->job->undo);
	free(text);
	if (code == 0 || code == STATUS_ECORRUPT || code == -ENOENT)
		return 0;
	return reason_set(reason, code, "%s", why.text[0] ? why.text : status_text(code));
}

static int note_delete(struct workspace *workspace, struct reason *reason)
{
	const struct files_place *place = workspace->place;
	struct plan_step step = {.kind = PLAN_DELETE};
	struct reason ignored;
	int fd, code = 0;

	if (directory_open(workspace, STORED_UNDO, false, &fd, &ignored) == 0) {
		(void)place->calls->unlinkat(fd, TEMPORARY, 0);
		if (place->calls->unlinkat(fd, NOTE, 0) != 0 && errno != ENOENT)
			code = files_failed(place, reason, "cannot delete the outdated file", NOTE);
		place->calls->close(fd);
	}
	stored_name_write(workspace->job->directory, STORED_UNDO, step.directory);
	return code ? code : files_step_take(workspace, &step, reason);
}

/* Takes the steps of a planner that may change the current run, and then puts that run's files in order. */
static int restore(struct workspace *workspace, void (*planner)(struct store_plan *plan), struct reason *reason)
{
	const int code = files_plan_run(workspace, planner, reason);

	if (!code)
		files_tidy(workspace->place, workspace->job);
	workspace_forget(workspace);
	return code;
}

static int begin(struct workspace *workspace, struct reason *reason)
{
	const struct job_undo *undo = &workspace->job->undo;
	struct reason ignored;
	int code = files_plan_run(workspace, plan_undo_note, reason);

	if (!code && undo->noted_count > 0)
		code = note_write(workspace, reason);
	if (code || undo->noted_count == 0)
		(void)note_delete(workspace, &ignored);
	if (!code)
		code = files_plan_run(workspace, plan_undo_undone, reason);
	return !code && undo->action == UNDO_RETURN ? restore(workspace, plan_undo_return, reason) : code;
}

/* Each task can be repeated, and the note goes last. So after a crash the next daemon finishes the work. */
static int apply(struct workspace *workspace, struct reason *reason)
{
	struct job_undo *undo = &workspace->job->undo;
	struct reason ignored;
	int fd, code = note_read(workspace, reason);

	if (!code && undo->noted_count > 0) {
		files_tidy(workspace->place, workspace->job);
		code = files_plan_run(workspace, plan_undo_tasks, reason);
	}
	for (; !code && undo->task_index < undo->task_count; undo->task_index++) {
		if (undo->tasks[undo->task_index].kind == TASK_RESTORE)
			code = restore(workspace, plan_undo_task, reason);
		else
			code = files_plan_run(workspace, plan_undo_task, reason);
		FAILPOINT("undo-task");
	}
	if (code)
		return code;
	if (undo->may_return && undo->noted_count > 0 &&
	    directory_open(workspace, STORED_UNDONE, true, &fd, &ignored) == 0)
		workspace->place->calls->close(fd);
	return note_delete(workspace, reason);
}

int files_undo(const struct files_place *place, struct store_job *job)
{
	struct reason why = {""};
	struct workspace workspace;
	int code = workspace_open(place, job, false, &why, &workspace);

	if (!code && workspace.all >= 0) {
		if (job->undo.action == UNDO_APPLY)
			code = apply(&workspace, &job->reason);
		else if (job->undo.action == UNDO_CANCEL)
			code = note_delete(&workspace, &job->reason);
		else
			code = begin(&workspace, &job->reason);
	} else if (code == 0 || code == -ENOENT) {
		code = job->undo.action == UNDO_BEGIN ? 0 : files_gone(place, &job->reason);
	} else {
		job->reason = why;
	}
	workspace_close(&workspace);
	return code;
}
