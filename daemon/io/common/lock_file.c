/*
 * See lock_file.h.
 */
#include "daemon/io/common/lock_file.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

#include "daemon/io/common/lock_holder.h"
#include "proto/system/filesystem.h"

int lock_file_init(struct lock_file *file, const char *directory, const char *name)
{
	file->directory = directory;
	return snprintf(file->path, sizeof file->path, "%s/%s", directory, name) < (int)sizeof file->path
		       ? 0
		       : -ENAMETOOLONG;
}

bool lock_file_is_current(const struct lock_file *file, int fd)
{
	struct stat open_facts, path_facts;

	return fstat(fd, &open_facts) == 0 && lstat(file->path, &path_facts) == 0 &&
	       open_facts.st_dev == path_facts.st_dev && open_facts.st_ino == path_facts.st_ino;
}

/* Why the file cannot be opened: mostly because the directory, or the file, is somebody else's. */
static int open_failed(const struct lock_file *file, struct reason *reason)
{
	int error = errno;
	struct stat facts;
	bool is_theirs = error == EACCES || error == EPERM;

	if (is_theirs && (lstat(file->path, &facts) == 0 || stat(file->directory, &facts) == 0) &&
	    facts.st_uid != geteuid())
		return reason_set(reason, -error,
				  "'%s' cannot be opened: %s. The %s belongs to uid %u: choose another one with %s",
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
	if (filesystem_lock(fd, (file->is_shared ? LOCK_SH : LOCK_EX) | LOCK_NB) == 0) {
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

int lock_file_take(const struct lock_file *file, int *ret_fd, struct reason *reason)
{
	int fd = -1, code = lock_try(file, &fd, reason);

	while (!code && !lock_file_is_current(file, fd)) {
		close(fd);
		code = lock_try(file, &fd, reason);
	}
	if (code)
		return code;
	/* SMB lets nobody write to a file with a shared lock. The pid is only for messages. */
	if ((ftruncate(fd, 0) != 0 || dprintf(fd, "%ld\n", (long)getpid()) < 0) && !file->is_shared) {
		code = reason_set(reason, -errno, "'%s' cannot be written: %s", file->path, strerror(errno));
		close(fd);
		return code;
	}
	*ret_fd = fd;
	return 0;
}

void lock_file_drop(const struct lock_file *file, int *fd)
{
	if (!file->is_shared && lock_file_is_current(file, *fd))
		unlink(file->path);
	close(*fd);
	*fd = -1;
}
