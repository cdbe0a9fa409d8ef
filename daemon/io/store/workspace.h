/*
 * What a job works with while it changes several directories, and how it tells the catalog which ones.
 */
#pragma once

#include "daemon/core/store/plan.h"
#include "daemon/io/store/directory.h"

struct workspace {
	const struct files_place *place;
	struct store_job *job;
	struct files_directory cursor; /* holds the state directory open; workspace_snapshots moves it */
	char model[MODEL_NAME_BYTES_MAX + 1]; /* whose directory below "snapshots" the cursor is at */
	int all;                       /* "checkpoints"; -1: it does not exist */
	struct survey survey;          /* valid until the job changes something */
};

/* Opens the state directory. creates: if it is missing. workspace_close must follow, also after a failure. */
int workspace_open(const struct files_place *place, struct store_job *job, bool creates, struct reason *reason,
                   struct workspace *ret_workspace);
void workspace_close(struct workspace *workspace);

/* Empties the survey. */
void workspace_forget(struct workspace *workspace);

/* Moves the cursor to "snapshots/MODEL". */
int workspace_snapshots(struct workspace *workspace, const char *model, bool creates, struct reason *reason);

/* Notes that the job has changed a directory below "checkpoints". It is inspected when the job ends. */
void store_job_touch(struct store_job *job, const char *name);

/* The same for a directory below "snapshots/MODEL". */
void store_job_touch_snapshots(struct store_job *job, const char *model, const char *name);
