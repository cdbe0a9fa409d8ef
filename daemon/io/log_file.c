/*
 * See log_file.h.
 */
#include "daemon/io/log_file.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "proto/system/user_directory.h"

enum { BYTES_MAX = 4 * 1024 * 1024, PATH_BYTES = RUNTIME_DIR_BYTES + 16 };

bool log_file_find(char ret_path[PATH_MAX])
{
	struct stat status;

	return fstat(STDERR_FILENO, &status) == 0 && S_ISREG(status.st_mode) && realpath("/proc/self/fd/2", ret_path);
}

bool log_file_is_current(const char *runtime_dir)
{
	char path[PATH_BYTES];
	struct stat opened, named;

	snprintf(path, sizeof path, "%s/" USER_DIRECTORY_LOG, runtime_dir);
	return fstat(STDERR_FILENO, &opened) == 0 && lstat(path, &named) == 0 && opened.st_dev == named.st_dev &&
	       opened.st_ino == named.st_ino;
}

void log_file_renew(const char *runtime_dir)
{
	char path[PATH_BYTES], older[PATH_BYTES];
	struct stat status;
	int fd;

	snprintf(path, sizeof path, "%s/" USER_DIRECTORY_LOG, runtime_dir);
	snprintf(older, sizeof older, "%s/" USER_DIRECTORY_LOG ".1", runtime_dir);
	if (lstat(path, &status) == 0 && status.st_size > BYTES_MAX)
		(void)rename(path, older);
	if (log_file_is_current(runtime_dir))
		return;
	fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_NOFOLLOW | O_CLOEXEC, 0600);
	if (fd < 0)
		return;
	/* dup2 is atomic, so each line of the log writer goes to one of the two files. */
	(void)dup2(fd, STDOUT_FILENO);
	(void)dup2(fd, STDERR_FILENO);
	close(fd);
}
