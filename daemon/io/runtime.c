/*
 * Locks the runtime directory. See runtime.h.
 */
#include "daemon/io/runtime.h"

#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include "daemon/core/config/config.h"
#include "daemon/io/common/lock_holder.h"
#include "daemon/io/common/private_tree.h"

enum { DIRECTORY_MODE = 0755 };

/* A lock file, and what its directory is called in sentences. */
struct lock_file {
	char path[CONFIG_PATH_BYTES_MAX + 32];
	const char *directory; /* borrowed */
	const char *what, *option;
	mode_t mode;
};

static int lock_file_init(struct lock_file *file, const char *directory, const char *name)
{
	file->directory = directory;
	return snprintf(file->path, sizeof file->path, "%s/%s", directory, name) < (int)sizeof file->path
	               ? 0 : -ENAMETOOLONG;
}

static int runtime_lock_file(const struct runtime *runtime, struct lock_file *file)
{
	*file = (struct lock_file){ .what = "runtime directory", .option = "--runtime-dir", .mode = 0644 };
	return lock_file_init(file, runtime->path, "emad.pid");
}

/* The lock file has another name than the runtime directory's, because one directory may be both. */
static int state_lock_file(const char *state_dir, struct lock_file *file)
{
	*file = (struct lock_file){ .what = "state directory", .option = "--state-dir", .mode = 0600 };
	return lock_file_init(file, state_dir, "emad.lock");
}

/* Makes the runtime directory. All users who may connect must get through it, whatever the umask is. */
static int directory_make(const char *path, mode_t mode)
{
	if (mkdir(path, mode) == 0)
		return chmod(path, mode) == 0 ? 0 : -errno;
	return errno == EEXIST ? 0 : -errno;
}

/* What users can do who may not use the directory, mostly because it is the default, or somebody else's. */
static const char *hint_of(int code)
{
	return code == -EACCES || code == -EPERM || code == -EROFS ? ": choose one of your own with --runtime-dir" : "";
}

static int directory_open(const char *path, struct runtime *runtime, struct reason *reason)
{
	int code = directory_make(path, DIRECTORY_MODE);
	struct stat facts;
	char *real;

	if (code)
		return reason_set(reason, code, "the runtime directory '%s' cannot be created: %s%s", path, strerror(-code),
		                  hint_of(code));
	real = realpath(path, NULL);
	if (!real || stat(real, &facts) != 0) {
		code = -errno;
		free(real);
		return reason_set(reason, code, "the runtime directory '%s' cannot be used: %s%s", path, strerror(-code),
		                  hint_of(code));
	}
	if (strlen(real) >= sizeof runtime->path) {
		code = reason_set(reason, -ENAMETOOLONG,
		                  "the runtime directory '%.120s' has %zu bytes in its path, and the sockets in it "
		                  "need at most %zu: choose a shorter one",
		                  real, strlen(real), sizeof runtime->path - 1);
		free(real);
		return code;
	}
	strcpy(runtime->path, real);
	runtime->uid = facts.st_uid;
	runtime->mode = facts.st_mode & 07777;
	free(real);
	return 0;
}

/* Whether the open file is still the one at the path: a daemon that ends removes its own. */
static bool is_current(int fd, const char *path)
{
	struct stat open_facts, path_facts;

	return fstat(fd, &open_facts) == 0 && lstat(path, &path_facts) == 0 && open_facts.st_dev == path_facts.st_dev &&
	       open_facts.st_ino == path_facts.st_ino;
}

/* Why the file cannot be opened: mostly because the directory, or the file, is somebody else's. */
static int open_failed(const struct lock_file *file, struct reason *reason)
{
	int error = errno;
	struct stat facts;
	bool is_theirs = error == EACCES || error == EPERM;

	if (is_theirs && (lstat(file->path, &facts) == 0 || stat(file->directory, &facts) == 0) && facts.st_uid != geteuid())
		return reason_set(reason, -error, "'%s' cannot be opened: %s: the %s belongs to uid %u: choose another one with %s",
		                  file->path, strerror(error), file->what, (unsigned)facts.st_uid, file->option);
	return reason_set(reason, -error, "'%s' cannot be opened: %s", file->path, strerror(error));
}

/* Opens and locks the file at the path. */
static int lock_try(const struct lock_file *file, int *ret_fd, struct reason *reason)
{
	int fd = open(file->path, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, file->mode), error;
	char holder[LOCK_HOLDER_BYTES] = "";

	if (fd < 0)
		return open_failed(file, reason);
	/* On a file system without locks, the sockets still show whether another daemon uses the runtime directory. */
	if (flock(fd, LOCK_EX | LOCK_NB) == 0 || lock_is_lacking(errno)) {
		*ret_fd = fd;
		return 0;
	}
	error = errno;
	if (error == EWOULDBLOCK)
		lock_holder_tell(fd, fd, holder);
	error = error == EWOULDBLOCK
	                ? reason_set(reason, -EEXIST,
	                             "the %s '%s' is used by another emad, %s: stop it, or choose another "
	                             "directory with %s",
	                             file->what, file->directory, holder, file->option)
	                : reason_set(reason, -error, "'%s' cannot be locked: %s", file->path, strerror(error));
	close(fd);
	return error;
}

static int lock_take(const struct lock_file *file, int *ret_fd, struct reason *reason)
{
	int fd = -1, code = lock_try(file, &fd, reason);

	while (!code && !is_current(fd, file->path)) {
		close(fd);
		code = lock_try(file, &fd, reason);
	}
	if (code)
		return code;
	if (ftruncate(fd, 0) != 0 || dprintf(fd, "%ld\n", (long)getpid()) < 0) {
		code = reason_set(reason, -errno, "'%s' cannot be written: %s", file->path, strerror(errno));
		close(fd);
		return code;
	}
	*ret_fd = fd;
	return 0;
}

static void lock_drop(const struct lock_file *file, int *fd)
{
	if (is_current(*fd, file->path))
		unlink(file->path);
	close(*fd);
	*fd = -1;
}

/* ---- the directories --------------------------------------------------------------------------------------------- */

int runtime_open(const char *path, struct runtime *ret_runtime, struct reason *reason)
{
	struct runtime runtime = { .lock_fd = -1 };
	int code = directory_open(path, &runtime, reason);
	struct lock_file file;

	if (!code)
		code = runtime_lock_file(&runtime, &file);
	if (!code)
		code = lock_take(&file, &runtime.lock_fd, reason);
	if (!code)
		*ret_runtime = runtime;
	return code;
}

int runtime_renew(struct runtime *runtime, struct reason *reason)
{
	struct lock_file file;
	struct stat facts;
	int fd, code = runtime_lock_file(runtime, &file);

	if (code || is_current(runtime->lock_fd, file.path))
		return code;
	code = directory_make(runtime->path, runtime->mode);
	if (!code && stat(runtime->path, &facts) != 0)
		code = -errno;
	if (code)
		return reason_set(reason, code, "the runtime directory '%s' is gone, and cannot be recreated: %s", runtime->path,
		                  strerror(-code));
	/* Another user may have made it first, to be taken for this daemon. */
	if (facts.st_uid != runtime->uid && facts.st_uid != geteuid())
		return reason_set(reason, -EACCES, "the runtime directory '%s' is gone, and uid %u has made another one in its place",
		                  runtime->path, (unsigned)facts.st_uid);
	code = lock_take(&file, &fd, reason);
	if (code)
		return code;
	close(runtime->lock_fd);
	runtime->lock_fd = fd;
	return 0;
}

void runtime_close(struct runtime *runtime)
{
	struct lock_file file;

	if (runtime->lock_fd >= 0 && runtime_lock_file(runtime, &file) == 0)
		lock_drop(&file, &runtime->lock_fd);
}

int runtime_state_lock(const char *state_dir, int *lock_fd, struct reason *reason)
{
	struct lock_file file;
	int code = state_lock_file(state_dir, &file);

	if (code)
		return reason_set(reason, code, "the state directory's path has too many bytes");
	if (*lock_fd >= 0 && is_current(*lock_fd, file.path))
		return 0;
	if (*lock_fd >= 0)
		close(*lock_fd);
	*lock_fd = -1;
	if (mkdir(state_dir, 0700) != 0 && errno != EEXIST)
		return reason_set(reason, -errno, "the state directory '%s' cannot be created: %s", state_dir,
		                  strerror(errno));
	code = lock_take(&file, lock_fd, reason);
	if (!code)
		private_tree_ensure(state_dir);
	return code;
}

void runtime_state_unlock(const char *state_dir, int *lock_fd)
{
	struct lock_file file;

	if (*lock_fd >= 0 && state_lock_file(state_dir, &file) == 0)
		lock_drop(&file, lock_fd);
}
