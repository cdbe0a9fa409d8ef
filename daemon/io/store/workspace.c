/*
 * See workspace.h.
 */
#include "daemon/io/store/workspace.h"

#include <errno.h>
#include <stdio.h>

int workspace_open(const struct files_place *place, struct store_job *job, bool creates, struct reason *reason,
                   struct workspace *ret_workspace)
{
	struct reason why = { "" };
	int code;

	*ret_workspace = (struct workspace){ .place = place, .job = job, .all = -1 };
	code = files_directory_open(place, "", creates, &ret_workspace->cursor, reason);
	if (code)
		return code;
	code = files_directory_open_in(place, ret_workspace->cursor.root, "checkpoints", false, &ret_workspace->all, &why);
	return code == 0 || code == -ENOENT ? 0 : reason_set(reason, code, "%s", why.text);
}

void workspace_forget(struct workspace *workspace)
{
	inventory_finish(&workspace->survey.inventory);
	workspace->survey = (struct survey){ .inventory.items = NULL };
}

void workspace_close(struct workspace *workspace)
{
	workspace_forget(workspace);
	if (workspace->all >= 0)
		workspace->place->calls->close(workspace->all);
	files_directory_close(workspace->place, &workspace->cursor);
}

int workspace_snapshots(struct workspace *workspace, const char *model, bool creates, struct reason *reason)
{
	char path[MODEL_NAME_BYTES_MAX + 16];

	snprintf(workspace->model, sizeof workspace->model, "%s", model);
	snprintf(path, sizeof path, "snapshots/%s", model);
	return files_directory_change(workspace->place, &workspace->cursor, path, creates, reason);
}

void store_job_touch(struct store_job *job, const char *name)
{
	struct stored_directory directory;

	if (stored_name_parse(name, &directory) && !inventory_put(&job->directories, &directory))
		job->is_incomplete = true;
}

void store_job_touch_snapshots(struct store_job *job, const char *model, const char *name)
{
	struct stored_directory directory;

	if (snapshots_name_parse(model, name, &directory) && !inventory_put(&job->directories, &directory))
		job->is_incomplete = true;
}
