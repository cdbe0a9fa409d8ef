/*
 * For LD_PRELOAD: writes to files wait while the file $WRITE_GATE exists. A write that waits appends a byte to it.
 * Files whose path contains $WRITE_GATE_SPARES never wait.
 */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static void gate_pass(int fd)
{
	const char *path = getenv("WRITE_GATE"), *spared = getenv("WRITE_GATE_SPARES");
	char link[32], target[4096] = "";
	struct stat file;
	int gate;

	if (!path || fd <= STDERR_FILENO || fstat(fd, &file) != 0 || !S_ISREG(file.st_mode))
		return;
	snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
	if (spared && readlink(link, target, sizeof target - 1) > 0 && strstr(target, spared))
		return;
	gate = open(path, O_WRONLY | O_APPEND | O_CLOEXEC);
	if (gate < 0)
		return;
	syscall(SYS_write, gate, "!", 1);
	while (fstat(gate, &file) == 0 && file.st_nlink > 0)
		usleep(2000);
	close(gate);
}

ssize_t write(int fd, const void *data, size_t count)
{
	gate_pass(fd);
	return syscall(SYS_write, fd, data, count);
}

ssize_t pwrite(int fd, const void *data, size_t count, off_t offset)
{
	gate_pass(fd);
	return syscall(SYS_pwrite64, fd, data, count, offset);
}
