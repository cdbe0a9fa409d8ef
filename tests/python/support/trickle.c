/*
 * For LD_PRELOAD: while the file that TRICKLE_WHILE names exists, the run "neighbour" is written a few bytes at a time.
 * If that file is not empty, nothing is written.
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static size_t allowed_bytes(int fd, size_t bytes)
{
	const char *gate = getenv("TRICKLE_WHILE");
	char descriptor[32], target[4096] = "";
	struct stat found;

	(void)snprintf(descriptor, sizeof descriptor, "/proc/self/fd/%d", fd);
	if (!gate || readlink(descriptor, target, sizeof target - 1) < 0 || !strstr(target, "checkpoints/neighbour"))
		return bytes;
	while (stat(gate, &found) == 0) {
		usleep(20000);
		if (found.st_size == 0)
			return bytes > 8 ? 8 : bytes;
	}
	return bytes;
}

ssize_t write(int fd, const void *buf, size_t n)
{
	return syscall(SYS_write, fd, buf, allowed_bytes(fd, n));
}

ssize_t pwrite(int fd, const void *buf, size_t n, off_t offset)
{
	return syscall(SYS_pwrite64, fd, buf, allowed_bytes(fd, n), offset);
}
