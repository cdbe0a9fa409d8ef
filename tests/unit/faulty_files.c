/*
 * Counts calls, and lets one fail. See faulty_files.h.
 */
#include "tests/unit/faulty_files.h"

#include <check.h>
#include <errno.h>
#include <string.h>
#include <unistd.h>

struct file_fault fault;

static bool fails(const char *name)
{
	if (fault.only && strcmp(fault.only, name) != 0)
		return false;
	if (fault.countdown == 0 || --fault.countdown > 0)
		return false;
	if (fault.kills)
		_exit(FAULTY_FILES_KILLED);
	fault.failed_at = name;
	errno = fault.error;
	return true;
}

static size_t chunk(size_t count)
{
	return fault.chunk_bytes_max > 0 && count > fault.chunk_bytes_max ? fault.chunk_bytes_max : count;
}

static int faulty_open(const char *path, int flags)
{
	return fails("open") ? -1 : files_system.open(path, flags);
}

static int faulty_mkdir(const char *path, mode_t mode)
{
	return fails("mkdir") ? -1 : files_system.mkdir(path, mode);
}

static int faulty_openat(int directory, const char *name, int flags, mode_t mode)
{
	return fails("openat") ? -1 : files_system.openat(directory, name, flags, mode);
}

static int faulty_mkdirat(int directory, const char *name, mode_t mode)
{
	return fails("mkdirat") ? -1 : files_system.mkdirat(directory, name, mode);
}

static int faulty_fstat(int fd, struct stat *ret_facts)
{
	return fails("fstat") ? -1 : files_system.fstat(fd, ret_facts);
}

static DIR *faulty_fdopendir(int fd)
{
	return fails("fdopendir") ? NULL : files_system.fdopendir(fd);
}

static struct dirent *faulty_readdir(DIR *stream)
{
	return fails("readdir") ? NULL : files_system.readdir(stream);
}

static int faulty_closedir(DIR *stream)
{
	int result = files_system.closedir(stream);

	ck_assert_int_eq(result, 0);
	return fails("closedir") ? -1 : 0;
}

static ssize_t faulty_read(int fd, void *bytes, size_t count)
{
	return fails("read") ? -1 : files_system.read(fd, bytes, chunk(count));
}

static ssize_t faulty_write(int fd, const void *bytes, size_t count)
{
	fault.write_count++;
	if (fault.hold) {
		sem_post(&fault.held);
		sem_wait(&fault.released);
	}
	return fails("write") ? -1 : files_system.write(fd, bytes, chunk(count));
}

static int faulty_fsync(int fd)
{
	fault.fsync_count++;
	if (!fails("fsync"))
		return files_system.fsync(fd);
	fault.fsync_failed = fault.fsync_count;
	return -1;
}

/* As the kernel does it: the descriptor is gone even where close says that something went wrong. */
static int faulty_close(int fd)
{
	bool wrong = fails("close");
	int result = files_system.close(fd);

	ck_assert_int_eq(result, 0);
	if (wrong)
		errno = fault.error;
	return wrong ? -1 : 0;
}

static int faulty_renameat(int from_directory, const char *from, int to_directory, const char *to)
{
	return fails("renameat") ? -1 : files_system.renameat(from_directory, from, to_directory, to);
}

static int faulty_exchange(int directory, const char *name, const char *other)
{
	return fails("exchange") ? -1 : files_system.exchange(directory, name, other);
}

static int faulty_unlinkat(int directory, const char *name, int flags)
{
	return fails("unlinkat") ? -1 : files_system.unlinkat(directory, name, flags);
}

static uint64_t clock_ns(void)
{
	return files_system.clock_ns();
}

static void wait_until(pthread_cond_t *cond, pthread_mutex_t *lock, uint64_t until_ns)
{
	files_system.wait(cond, lock, until_ns);
}

const struct files_calls faulty_files = {
	.open = faulty_open,
	.mkdir = faulty_mkdir,
	.openat = faulty_openat,
	.mkdirat = faulty_mkdirat,
	.fstat = faulty_fstat,
	.fdopendir = faulty_fdopendir,
	.readdir = faulty_readdir,
	.closedir = faulty_closedir,
	.read = faulty_read,
	.write = faulty_write,
	.fsync = faulty_fsync,
	.close = faulty_close,
	.renameat = faulty_renameat,
	.exchange = faulty_exchange,
	.unlinkat = faulty_unlinkat,
	.clock_ns = clock_ns,
	.wait = wait_until,
};
