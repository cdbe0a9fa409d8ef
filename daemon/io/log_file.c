/*
 * See log_file.h.
 */
#include "daemon/io/log_file.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "proto/system/user_directory.h"

enum { BYTES_MAX = 4 * 1024 * 1024 };

/* Of the log in the runtime directory, which belongs to the process like standard error. "": that is not the log. */
static char path[PATH_MAX];

bool log_file_find(char ret_path[PATH_MAX])
{
	struct stat status;

	if (path[0])
		return strcpy(ret_path, path);
	return fstat(STDERR_FILENO, &status) == 0 && S_ISREG(status.st_mode) && realpath("/proc/self/fd/2", ret_path);
}

static bool is_stderr(const char *name)
{
	struct stat opened, named;

	return fstat(STDERR_FILENO, &opened) == 0 && lstat(name, &named) == 0 && opened.st_dev == named.st_dev &&
	       opened.st_ino == named.st_ino;
}

void log_file_init(const char *runtime_dir)
{
	char name[PATH_MAX];

	snprintf(name, sizeof name, "%s/" USER_DIRECTORY_LOG, runtime_dir);
	if (!is_stderr(name) || !realpath(name, path))
		path[0] = '\0';
}

void log_file_renew(void)
{
	char older[PATH_MAX + 2];
	struct stat status;
	int fd;

	if (!path[0])
		return;
	snprintf(older, sizeof older, "%s.1", path);
	if (lstat(path, &status) == 0 && status.st_size > BYTES_MAX)
		(void)rename(path, older);
	if (is_stderr(path))
		return;
	fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_NOFOLLOW | O_CLOEXEC, 0600);
	if (fd < 0)
		return;
	/* dup2 is atomic, so each line of the log writer goes to one of the two files. */
	(void)dup2(fd, STDOUT_FILENO);
	(void)dup2(fd, STDERR_FILENO);
	close(fd);
}
