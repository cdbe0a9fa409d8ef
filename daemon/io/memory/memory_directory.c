/*
 * Opening, locking and reading the segments directory. See memory_directory.h.
 */
#include "daemon/io/memory/memory_directory.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/magic.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "daemon/io/common/lock_holder.h"
#include "daemon/io/memory/memory_segment.h"
#include "proto/util/shell_word.h"

#define PID_NAME "emad.pid" /* has the pid of the lock's holder, for the error of a daemon that does not get the lock */

/* Checks that no other user can make, remove or replace files in the directory. */
static int owner_check(const struct memory_directory *directory, struct reason *reason)
{
	struct stat facts;

	if (fstat(directory->fd, &facts) != 0)
		return reason_set(reason, -errno,
		                  "the shared memory directory '%s' cannot be accessed: %s; check --segments-dir",
		                  directory->path,
		                  strerror(errno));
	if (facts.st_uid != geteuid())
		return reason_set(reason, -EPERM,
		                  "the shared memory directory '%s' belongs to uid %u, and the daemon is uid %u: "
		                  "choose a directory of the daemon's user with --segments-dir, such as /dev/shm/emad",
		                  directory->path, facts.st_uid, geteuid());
	if (facts.st_mode & 022)
		return reason_set(reason, -EPERM,
		                  "the shared memory directory '%s' has the permissions %04o, but only its owner may "
		                  "have write access: run 'chmod 0700 %s'",
		                  directory->path, facts.st_mode & 07777, shell_word(directory->path).text);
	return 0;
}

/* Checks the file system that the directory is on. */
static int system_check(struct memory_directory *directory, struct reason *reason)
{
	struct statfs system;

	if (fstatfs(directory->fd, &system) != 0)
		return reason_set(reason, -errno, "the shared memory directory '%s' cannot be accessed: %s; check "
		                                  "--segments-dir", directory->path,
		                  strerror(errno));
	directory->is_memory = system.f_type == TMPFS_MAGIC;
	/* A hugetlbfs cannot free or make a part of a huge page. */
	if (system.f_type == HUGETLBFS_MAGIC)
		return reason_set(reason, -EOPNOTSUPP,
		                  "the shared memory directory '%s' is on a hugetlbfs, which is not supported: use a "
		                  "tmpfs, such as --segments-dir /dev/shm/emad",
		                  directory->path);
	return 0;
}

static int pid_write(const struct memory_directory *directory, struct reason *reason)
{
	int fd = openat(directory->fd, PID_NAME, O_WRONLY | O_CREAT | O_TRUNC | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0600);

	if (fd < 0 || dprintf(fd, "%ld\n", (long)getpid()) < 0) {
		int code = reason_set(reason, -errno, "'%s/" PID_NAME "' cannot be written: %s", directory->path,
		                      strerror(errno));

		if (fd >= 0)
			close(fd);
		return code;
	}
	close(fd);
	return 0;
}

static int lock_take(const struct memory_directory *directory, struct reason *reason)
{
	char holder[LOCK_HOLDER_BYTES];
	int fd;

	if (flock(directory->fd, LOCK_EX | LOCK_NB) == 0)
		return pid_write(directory, reason);
	if (errno != EWOULDBLOCK)
		return reason_set(reason, -errno,
		                  "the shared memory directory '%s' cannot be locked: %s; choose another one with "
		                  "--segments-dir", directory->path,
		                  strerror(errno));
	fd = openat(directory->fd, PID_NAME, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
	lock_holder_tell(fd, directory->fd, holder);
	if (fd >= 0)
		close(fd);
	return reason_set(reason, -EEXIST,
	                  "the shared memory directory '%s' is used by another emad, %s: stop it, or choose another "
	                  "directory with --segments-dir", directory->path, holder);
}

int memory_directory_open(const char *path, struct memory_directory *ret_directory, struct reason *reason)
{
	struct memory_directory directory = { .path = path };
	int code;

	if (mkdir(path, 0700) != 0 && errno != EEXIST)
		return reason_set(reason, -errno,
		                  "the shared memory directory '%s' cannot be created: %s; choose another one with "
		                  "--segments-dir", path, strerror(errno));
	directory.fd = open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
	if (directory.fd < 0)
		return reason_set(reason, -errno,
		                  "the shared memory directory '%s' cannot be opened: %s%s; check --segments-dir",
		                  path, strerror(errno),
		                  errno == ENOTDIR || errno == ELOOP ? "; it is a link or a file, not a directory" : "");
	code = owner_check(&directory, reason);
	if (!code)
		code = system_check(&directory, reason);
	if (!code)
		code = lock_take(&directory, reason);
	if (code) {
		close(directory.fd);
		return code;
	}
	*ret_directory = directory;
	return 0;
}

void memory_directory_close(struct memory_directory *directory)
{
	if (directory->fd < 0)
		return;
	unlinkat(directory->fd, PID_NAME, 0);
	close(directory->fd);
	directory->fd = -1;
}

int memory_directory_check(const struct memory_directory *directory, uint64_t bytes, struct reason *reason)
{
	struct statvfs system;
	uint64_t free_bytes;

	if (fstatvfs(directory->fd, &system) != 0)
		return 0;
	free_bytes = (uint64_t)system.f_bavail * system.f_frsize;
	/* A tmpfs of any size has no blocks at all. */
	if (system.f_blocks == 0 || bytes <= free_bytes)
		return 0;
	return reason_set(reason, STATUS_EMEMORY,
	                  "%" PRIu64 " MB are needed and %" PRIu64 " of %" PRIu64 " MB are free in the shared memory "
	                  "directory '%s': make that file system larger (mount -o remount,size=...; docker run "
	                  "--shm-size=...)",
	                  MAX(bytes / 1000000, 1), free_bytes / 1000000,
	                  (uint64_t)system.f_blocks * system.f_frsize / 1000000, directory->path);
}

bool memory_directory_has_spare(const struct memory_directory *directory, uint64_t bytes)
{
	struct statvfs system;

	/* The size of a disk says nothing about memory. */
	if (!directory->is_memory || fstatvfs(directory->fd, &system) != 0)
		return true;
	return memory_directory_check(directory, bytes + (uint64_t)system.f_blocks / 4 * system.f_frsize, NULL) == 0;
}

/* Opens a segment's file. *ret_fd is -1 for any other file, which `strange` hears of. -errno if this process lacks files or memory. */
static int entry_open(const struct memory_directory *directory, const struct memory_directory_reader *reader,
                      const char *name, int *ret_fd, struct reason *reason)
{
	struct reason detail = { "" };
	struct stat facts;
	uint64_t segment;

	*ret_fd = -1;
	if (!memory_segment_identity(name, &segment))
		reason_set(&detail, 0, "its name is not one that emad gives to shared memory files");
	else if (fstatat(directory->fd, name, &facts, AT_SYMLINK_NOFOLLOW) != 0)
		reason_set(&detail, 0, "it cannot be accessed: %s", strerror(errno));
	else if (!S_ISREG(facts.st_mode))
		reason_set(&detail, 0, "it is not a regular file (mode %07o)", facts.st_mode);
	else if (facts.st_uid != geteuid())
		reason_set(&detail, 0, "it belongs to uid %u, and the daemon is uid %u", facts.st_uid, geteuid());
	else
		*ret_fd = openat(directory->fd, name, O_RDWR | O_NOFOLLOW | O_CLOEXEC);
	if (*ret_fd >= 0)
		return 0;
	if (!detail.text[0] && memory_segment_shortage(-errno))
		return reason_set(reason, -errno, "'%s/%s' cannot be opened: %s", directory->path, name, strerror(errno));
	if (!detail.text[0])
		reason_set(&detail, 0, "it cannot be opened: %s", strerror(errno));
	reader->strange(reader->context, name, &detail);
	return 0;
}

int memory_directory_read(const struct memory_directory *directory, const struct memory_directory_reader *reader,
                          struct reason *reason)
{
	int own = openat(directory->fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC), code = 0;
	DIR *stream = own < 0 ? NULL : fdopendir(own);
	struct dirent *entry;
	uint64_t count = 0;

	if (!stream) {
		code = reason_set(reason, -errno,
		                  "the shared memory directory '%s' cannot be read: %s; check --segments-dir",
		                  directory->path,
		                  strerror(errno));
		if (own >= 0)
			close(own);
		return code;
	}
	while ((!code || code == -EMFILE) && (entry = readdir(stream))) {
		const char *name = entry->d_name;
		int fd;

		if (strcmp(name, ".") == 0 || strcmp(name, "..") == 0 || strcmp(name, PID_NAME) == 0)
			continue;
		count++;
		/* After a failure the other files are only counted. */
		if (code)
			continue;
		code = entry_open(directory, reader, name, &fd, reason);
		if (!code && fd >= 0)
			code = reader->found(reader->context, name, fd);
	}
	closedir(stream);
	return code == -EMFILE ? memory_segment_files_short(count, reason) : code;
}
