/*
 * Reads the kernel's list of locks. See lock_holder.h.
 */
#include "daemon/io/common/lock_holder.h"

#include <glob.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

/*
 * Whether the process that has locked the file has another number here, or none. /proc/locks leaves out locks from elsewhere. If it
 * cannot be read, nobody knows: false.
 */
static bool is_elsewhere(long pid, uint64_t inode)
{
	FILE *locks = fopen("/proc/locks", "re");
	char line[256];
	bool found = !locks;

	while (!found && fgets(line, sizeof line, locks)) {
		unsigned long long locked;
		long holder;

		found = sscanf(line, "%*s FLOCK %*s %*s %ld %*x:%*x:%llu", &holder, &locked) == 2 && holder == pid && locked == inode;
	}
	if (locks)
		fclose(locks);
	return !found;
}

/* A daemon inherits its lock from the keeper, and /proc/locks then still names the daemon that has taken it. */
static bool has_opened(long pid, const struct stat *file)
{
	char pattern[48];
	struct stat facts;
	bool found = false;
	glob_t links = {0};

	snprintf(pattern, sizeof pattern, "/proc/%ld/fd/*", pid);
	if (pid != getpid() && glob(pattern, GLOB_NOSORT, NULL, &links) == 0)
		for (size_t i = 0; !found && i < links.gl_pathc; i++)
			found = stat(links.gl_pathv[i], &facts) == 0 && facts.st_dev == file->st_dev &&
				facts.st_ino == file->st_ino;
	globfree(&links);
	return found;
}

void lock_holder_tell(int pid_fd, int lock_fd, char ret_text[LOCK_HOLDER_BYTES])
{
	char text[32] = "";
	struct stat facts;
	ssize_t count = pid_fd < 0 ? -1 : pread(pid_fd, text, sizeof text - 1, 0);
	long pid = count > 0 ? strtol(text, NULL, 10) : 0;
	bool elsewhere = fstat(lock_fd, &facts) == 0 && is_elsewhere(pid, facts.st_ino) && !has_opened(pid, &facts);

	snprintf(ret_text, LOCK_HOLDER_BYTES, elsewhere ? "which runs in another container or on another host (pid %ld there)"
	                                                : "pid %ld", pid);
}
