/*
 * Asks for POSIX locks. See users_file.h.
 */
#include "daemon/io/users_file.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "proto/util/array.h"
#include "proto/wire/users_file.h"

static bool lock(int fd, enum users_file_byte byte)
{
	struct flock range = { .l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = byte, .l_len = 1 };

	return fcntl(fd, F_SETLK, &range) == 0;
}

static bool has_user(int fd)
{
	struct flock range = { .l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = USERS_FILE_USER, .l_len = 1 };

	return fcntl(fd, F_GETLK, &range) == 0 && range.l_type != F_UNLCK;
}

static bool stays(int fd)
{
	struct stat status;

	return fstat(fd, &status) != 0 || status.st_size > 0;
}

static int open_locked(const char *path, int *ret_fd, struct reason *reason)
{
	const int fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600);

	if (fd < 0 || !lock(fd, USERS_FILE_DAEMON)) {
		int code = reason_set(reason, -errno,
		                      "the daemon's lock file '%s' cannot be opened and locked: %s; check its "
		                      "directory, or choose another with --runtime-dir", path, strerror(errno));

		if (fd >= 0)
			close(fd);
		return code;
	}
	*ret_fd = fd;
	return 0;
}

bool users_file_exists(const char *directory)
{
	char path[128];

	snprintf(path, sizeof path, "%s/" USERS_FILE_NAME, directory);
	return access(path, F_OK) == 0;
}

int users_file_open(struct users_file *file, const char *directory, struct reason *reason)
{
	snprintf(file->path, sizeof file->path, "%s/" USERS_FILE_NAME, directory);
	return open_locked(file->path, &file->fd, reason);
}

static bool is_current(const struct users_file *file)
{
	struct stat opened, named;

	return fstat(file->fd, &opened) == 0 && lstat(file->path, &named) == 0 && opened.st_dev == named.st_dev &&
	       opened.st_ino == named.st_ino;
}

/* Closes the removed files whose users have all exited. */
static void removed_prune(struct users_file *file)
{
	uint64_t count = 0;

	for (uint64_t i = 0; i < file->removed_count; i++) {
		if (has_user(file->removed_fds[i]))
			file->removed_fds[count++] = file->removed_fds[i];
		else
			close(file->removed_fds[i]);
	}
	file->removed_count = count;
}

int users_file_renew(struct users_file *file, struct reason *reason)
{
	int fd = -1, code, *fds;

	if (file->fd < 0 || is_current(file))
		return 0;
	removed_prune(file);
	fds = array_grow(file->removed_fds, file->removed_count, &file->removed_capacity, sizeof *fds);
	if (!fds)
		return reason_set(reason, -ENOMEM,
		                  "not enough memory to recreate the daemon's lock file '%s'", file->path);
	file->removed_fds = fds;
	code = open_locked(file->path, &fd, reason);
	if (code)
		return code;
	if (stays(file->fd))
		(void)!pwrite(fd, USERS_FILE_STAYS, strlen(USERS_FILE_STAYS), 0);
	fds[file->removed_count++] = file->fd;
	file->fd = fd;
	return 1;
}

bool users_file_shut(const struct users_file *file)
{
	for (uint64_t i = 0; i < file->removed_count; i++)
		if (has_user(file->removed_fds[i]))
			return false;
	return !stays(file->fd) && lock(file->fd, USERS_FILE_USER);
}

void users_file_dismiss(const struct users_file *file)
{
	(void)!ftruncate(file->fd, 0);
}

void users_file_end(const struct users_file *file)
{
	if (file->fd >= 0)
		(void)lock(file->fd, USERS_FILE_ENDING);
}

void users_file_finish(struct users_file *file)
{
	free(file->removed_fds);
}
