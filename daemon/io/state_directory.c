/*
 * See state_directory.h.
 */
#include "daemon/io/state_directory.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "daemon/io/common/lock_file.h"
#include "daemon/io/common/private_tree.h"

/* The name differs from that of the runtime directory's lock file, because one directory may be both. */
static struct lock_file lock_file_of(const struct state_directory *state)
{
	struct lock_file file = {
		.what = "state directory", .option = "--state-dir", .mode = 0600, .is_shared = state->is_shared};

	(void)lock_file_init(&file, state->path, "emad.lock");
	return file;
}

static int mount_check(const struct state_directory *state, struct reason *reason)
{
	/* Looking at the path makes an automounter mount it. */
	(void)!access(state->path, F_OK);
	if (filesystem_is_mounted(state->filesystem.mount_point))
		return 0;
	return reason_set(reason, -ENODEV,
			  "checkpoints cannot be read or written: the directory 'checkpoints' is missing, because "
			  "'%.200s' is not mounted. Mount it again. If it is gone for good, create the state "
			  "directory and restart the daemon",
			  state->filesystem.mount_point);
}

static void mount_note(struct state_directory *state)
{
	struct filesystem runtime;

	filesystem_find(state->path, &state->filesystem);
	filesystem_find(state->runtime_dir, &runtime);
	/* A note on the same mount would go with it. */
	if (runtime.mount_id != state->filesystem.mount_id)
		filesystem_remember(state->runtime_dir, state->path, state->filesystem.mount_point);
}

static int probe(struct state_directory *state, struct reason *reason)
{
	const int code = filesystem_probe(&state->filesystem);

	state->is_probed = code == 0;
	state->owner = state->filesystem.owner;
	return code ? reason_set(reason, code, "no file can be created in the state directory '%.300s': %s",
				 state->path, strerror(-code))
		    : 0;
}

int state_directory_renew(struct state_directory *state, struct reason *reason)
{
	const struct lock_file file = lock_file_of(state);
	int code;

	if (state->lock_fd >= 0 && lock_file_is_current(&file, state->lock_fd))
		return state->is_probed ? 0 : probe(state, reason);
	code = mount_check(state, reason);
	if (code)
		return code;
	if (state->lock_fd >= 0)
		close(state->lock_fd);
	state->lock_fd = -1;
	code = lock_file_take(&file, &state->lock_fd, reason);
	if (code)
		return code;
	mount_note(state);
	private_tree_ensure(state->path);
	return probe(state, reason);
}

/* The daemon's own directory counts even if it cannot be searched at the moment. */
static bool may_have_checkpoints(const struct state_directory *state)
{
	char path[PATH_MAX + 16];
	struct stat status;

	snprintf(path, sizeof path, "%s/checkpoints", state->path);
	return access(path, F_OK) == 0 ||
	       (errno == EACCES && stat(state->path, &status) == 0 && status.st_uid == geteuid());
}

int state_directory_open(struct state_directory *state, struct reason *reason)
{
	struct reason why = {""};
	int code;

	state->lock_fd = -1;
	state->owner = geteuid();
	filesystem_find(state->path, &state->filesystem);
	if (access(state->path, F_OK) != 0)
		(void)filesystem_recall(state->runtime_dir, state->path, state->filesystem.mount_point);
	code = mount_check(state, &why);
	if (!code && mkdir(state->path, 0700) != 0 && errno != EEXIST)
		code = reason_set(&why, -errno, "the state directory '%.300s' cannot be created: %s", state->path,
				  strerror(errno));
	if (!code)
		code = state_directory_renew(state, &why);
	if ((code == -EACCES || code == -EPERM || code == -EROFS || code == -ENOTDIR) && !may_have_checkpoints(state))
		return reason_set(reason, code, "%.400s%s", why.text,
				  strstr(why.text, "--state-dir") ? "" : ": choose another one with --state-dir");
	if (code)
		reason_set(reason, code, "%s", why.text);
	/* A read-only mount hides none of this daemon's files, and may be taken away to make the path writable. */
	if (code == -EROFS)
		strcpy(state->filesystem.mount_point, "/");
	return code == -EEXIST ? code : 0;
}

void state_directory_close(struct state_directory *state)
{
	struct lock_file file;

	if (state->lock_fd < 0)
		return;
	file = lock_file_of(state);
	lock_file_drop(&file, &state->lock_fd);
}
