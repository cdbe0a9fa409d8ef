/*
 * Opens directories one below the other, and checks whose they are. See directory.h.
 */
#include "daemon/io/store/directory.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "proto/system/filesystem.h"

/* ---- the state directory ----------------------------------------------------------------------------------------- */

/* Brings the directory's name to the disk, even if the directory was there: the daemon that made it may have been killed before. */
static int root_synchronise(const struct files_place *place, int root, struct reason *reason)
{
	int above = place->calls->openat(root, "..", O_RDONLY | O_DIRECTORY | O_CLOEXEC, 0), code = 0;

	if (above < 0 && (errno == EACCES || errno == EPERM))
		return 0;
	if (above < 0 || files_synchronise(place, above) != 0)
		code = files_failed(place, reason, "cannot sync the parent directory of", place->state_dir);
	if (above >= 0)
		place->calls->close(above);
	return code;
}

/*
 * Makes "checkpoints" in a new state directory at once. So if it is missing after checkpoints were written, the directory is a mount
 * point whose file system is gone (checkpoint.c).
 */
static int root_furnish(const struct files_place *place, int root, struct reason *reason)
{
	if ((place->calls->mkdirat(root, "checkpoints", 0700) != 0 && errno != EEXIST) || files_synchronise(place, root) != 0)
		return files_failed(place, reason, "cannot create the directory", "checkpoints");
	return 0;
}

/*
 * Fails only if another daemon has the directory, or its mount has gone. If it cannot be locked, as on a full disk, the
 * job is tried all the same.
 */
static int root_claim(const struct files_place *place, struct reason *reason)
{
	struct reason why = {""};
	const int code = place->claim ? place->claim(place->claim_context, &why) : 0;

	if (code != -EEXIST && code != -ENODEV)
		return 0;
	return reason_set(reason, code == -EEXIST ? -EBUSY : code, "%s", why.text);
}

static int root_open(const struct files_place *place, bool makes, struct reason *reason, int *ret_root)
{
	const struct files_calls *calls = place->calls;
	const char *state_dir = place->state_dir;
	int fd, code = root_claim(place, reason);
	bool made;

	if (code)
		return code;
	made = makes && calls->mkdir(state_dir, 0700) == 0;
	if (makes && !made && errno != EEXIST)
		return files_failed(place, reason, "cannot create the state directory", state_dir);
	fd = calls->open(state_dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	if (fd < 0)
		return files_failed(place, reason, "cannot open the state directory", state_dir);
	code = made ? root_claim(place, reason) : 0;
	if (!code && makes)
		code = root_synchronise(place, fd, reason);
	if (!code && made)
		code = root_furnish(place, fd, reason);
	if (code)
		calls->close(fd);
	else
		*ret_root = fd;
	return code;
}

/* ---- below it ---------------------------------------------------------------------------------------------------- */

bool files_foreign_move(const struct files_place *place, int parent, const char *name, struct reason *warning)
{
	char aside[NAME_MAX + 1];
	struct timespec now;

	clock_gettime(CLOCK_REALTIME, &now);
	snprintf(aside, sizeof aside, "%.200s%%%%file-%jd%06ld", name, (intmax_t)now.tv_sec, now.tv_nsec / 1000);
	if (place->calls->renameat(parent, name, parent, aside) != 0)
		return false;
	reason_set(warning, 0, "found a file or a link where a directory should be, and renamed it to '%s'", aside);
	return true;
}

/*
 * Whether a name that is no directory may be moved aside. A link says that somebody wants the files elsewhere, and
 * whatever has taken the place of "checkpoints" hides the runs: both are errors.
 */
static bool is_stray_file(const struct files_place *place, int parent, const char *name)
{
	const int fd = place->calls->openat(parent, name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0);
	const bool is_link = fd < 0 && errno == ELOOP;

	if (fd >= 0)
		place->calls->close(fd);
	errno = ENOTDIR;
	return !is_link && strcmp(name, "checkpoints") != 0;
}

/* Opens a directory in another one. path: what sentences call it. */
static int open_in(const struct files_place *place, int parent, const char *name, const char *path, bool makes, int *ret_fd,
                   struct reason *reason)
{
	const int flags = O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC;
	const struct files_calls *calls = place->calls;
	struct stat facts;
	int fd = calls->openat(parent, name, flags, 0), code = 0;

	if (fd < 0 && errno == ENOTDIR && makes && is_stray_file(place, parent, name) &&
	    files_foreign_move(place, parent, name, reason))
		errno = ENOENT;
	if (fd < 0 && errno == ENOENT && makes && (calls->mkdirat(parent, name, 0700) == 0 || errno == EEXIST))
		fd = calls->openat(parent, name, flags, 0);
	if (fd < 0)
		return files_failed(place, reason, "cannot open the directory", path);
	/* Synchronises the name even if it was there: the daemon that made it may have been killed before it did so. */
	if (calls->fstat(fd, &facts) != 0) {
		code = files_failed(place, reason, "cannot read the status of the directory", path);
	} else if (facts.st_uid != geteuid() && !(place->owner && facts.st_uid == *place->owner)) {
		errno = EPERM;
		code = files_failed(place, reason, "cannot open the directory", path);
	} else if (makes && files_synchronise(place, parent) != 0) {
		code = files_failed(place, reason, "cannot sync the parent directory of", path);
	}
	if (code)
		calls->close(fd);
	else
		*ret_fd = fd;
	return code;
}

int files_directory_open_in(const struct files_place *place, int parent, const char *name, bool makes, int *ret_fd,
                            struct reason *reason)
{
	return open_in(place, parent, name, name, makes, ret_fd, reason);
}

static int enter(const struct files_place *place, struct files_directory *directory, const char *name, const char *path,
                 bool makes, struct reason *reason)
{
	int fd, code = open_in(place, directory->fd, name, path, makes, &fd, reason);

	if (code)
		return code;
	if (directory->parent != directory->root)
		place->calls->close(directory->parent);
	directory->parent = directory->fd;
	directory->fd = fd;
	return 0;
}

/* Closes all but the state directory itself. */
static void leave(const struct files_place *place, struct files_directory *directory)
{
	if (directory->fd != directory->root)
		place->calls->close(directory->fd);
	if (directory->parent != directory->root)
		place->calls->close(directory->parent);
	directory->parent = directory->fd = directory->root;
}

int files_directory_change(const struct files_place *place, struct files_directory *directory, const char *path, bool makes,
                           struct reason *reason)
{
	char name[NAME_MAX + 1];
	const char *at = path;
	int code = 0;

	leave(place, directory);
	while (!code && *at) {
		size_t bytes = strcspn(at, "/");

		snprintf(name, sizeof name, "%.*s", (int)bytes, at);
		code = enter(place, directory, name, path, makes, reason);
		at += bytes + (at[bytes] == '/');
	}
	return code;
}

int files_directory_open(const struct files_place *place, const char *path, bool makes, struct files_directory *directory,
                         struct reason *reason)
{
	int code = root_open(place, makes, reason, &directory->root);

	if (code)
		directory->root = -1;
	directory->parent = directory->fd = directory->root;
	return code ? code : files_directory_change(place, directory, path, makes, reason);
}

void files_directory_close(const struct files_place *place, struct files_directory *directory)
{
	leave(place, directory);
	if (directory->root >= 0)
		place->calls->close(directory->root);
	*directory = (struct files_directory){ -1, -1, -1 };
}

/* ---- what is in one ---------------------------------------------------------------------------------------------- */

int files_directory_list(const struct files_place *place, int fd, const char *path,
                         int (*take)(void *context, const char *name), void *context, struct reason *reason)
{
	const struct files_calls *calls = place->calls;
	int copy = calls->openat(fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC, 0), code = 0;
	DIR *stream = copy >= 0 ? calls->fdopendir(copy) : NULL;
	const struct dirent *entry;

	if (!stream) {
		code = files_failed(place, reason, "cannot list", path);
		if (copy >= 0)
			calls->close(copy);
		return code;
	}
	while (!code && (errno = 0, entry = calls->readdir(stream)))
		if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
			code = take(context, entry->d_name);
	if (!code && errno != 0)
		code = files_failed(place, reason, "cannot list", path);
	calls->closedir(stream);
	return code;
}
