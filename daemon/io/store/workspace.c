/*
 * See workspace.h.
 */
#include "daemon/io/store/workspace.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "proto/util/name.h"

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

void workspace_close(struct workspace *workspace)
{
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

bool snapshots_name_parse(const char *model, const char *name, struct stored_directory *ret_directory)
{
	static const char mark[] = ".old-";
	const char *old = strrchr(name, '.'), *digits = old && strncmp(old, mark, strlen(mark)) == 0 ? old + strlen(mark) : "";
	const bool is_moved = *digits && !digits[strspn(digits, "0123456789")];
	const size_t bytes = is_moved ? (size_t)(old - name) : strlen(name);

	if (strlen(name) >= sizeof ret_directory->name || profile_name_check(name, bytes, NULL) != 0)
		return false;
	*ret_directory = (struct stored_directory){
		.kind = STORED_SNAPSHOTS,
		.state = STORED_LISTED,
		.is_in_place = !is_moved,
		.archived_s = is_moved ? strtoull(digits, NULL, 10) : 0,
		.summary.profile_count = 1,
	};
	strcpy(ret_directory->name, name);
	strcpy(ret_directory->model, model);
	memcpy(ret_directory->summary.profiles[0], name, bytes);
	return true;
}
