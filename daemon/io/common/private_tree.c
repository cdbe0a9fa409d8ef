/*
 * Takes permissions away, from the innermost directories outwards. See private_tree.h.
 */
#include "daemon/io/common/private_tree.h"

#include <dirent.h>
#include <fcntl.h>
#include <stdbool.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum {
	DEPTH_MAX = 64, /* a model's name may have slashes */
	OTHERS = S_IRWXG | S_IRWXO,
};

static const char *const TREES[] = { "checkpoints", "snapshots", "snapshot-labels" };
static const char *const OWN_NAMES[] = { ".", "..", "checkpoints", "snapshots", "snapshot-labels", "claims", "emad.lock", "lost+found" };

static bool is_own(const char *name)
{
	for (size_t i = 0; i < sizeof OWN_NAMES / sizeof OWN_NAMES[0]; i++)
		if (strcmp(name, OWN_NAMES[i]) == 0)
			return true;
	return false;
}

/* Whether a file or directory is ours, and open to others. */
static bool is_open(int fd, struct stat *ret_facts)
{
	return fstat(fd, ret_facts) == 0 && ret_facts->st_uid == geteuid() && ret_facts->st_mode & OTHERS;
}

static void entry_close(int parent, const char *name, int depth);

/* Closes all that is in a directory to others. Takes the descriptor. */
static void names_close(int fd, int depth)
{
	DIR *stream = fdopendir(fd);
	const struct dirent *entry;

	if (!stream) {
		close(fd);
		return;
	}
	while ((entry = readdir(stream)))
		if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
			entry_close(dirfd(stream), entry->d_name, depth);
	closedir(stream);
}

/* Closes a file or directory to others. What is in a directory comes first, so that all in a closed one has been closed, too. */
static void entry_close(int parent, const char *name, int depth)
{
	int fd = openat(parent, name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
	struct stat facts;

	if (fd < 0)
		return;
	if (is_open(fd, &facts) && (S_ISDIR(facts.st_mode) || S_ISREG(facts.st_mode))) {
		if (S_ISDIR(facts.st_mode) && depth < DEPTH_MAX)
			names_close(openat(fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC), depth + 1);
		(void)fchmod(fd, facts.st_mode & S_IRWXU);
	}
	close(fd);
}

/* Whether a directory has only what the daemon has made. */
static bool has_only_own(int fd)
{
	DIR *stream = fdopendir(openat(fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC));
	const struct dirent *entry;
	bool only = stream;

	while (only && (entry = readdir(stream)))
		only = is_own(entry->d_name);
	if (stream)
		closedir(stream);
	return only;
}

void private_tree_ensure(const char *state_dir)
{
	int fd = open(state_dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	struct stat facts;

	if (fd < 0)
		return;
	for (size_t i = 0; i < sizeof TREES / sizeof TREES[0]; i++)
		entry_close(fd, TREES[i], 0);
	if (is_open(fd, &facts) && has_only_own(fd))
		(void)fchmod(fd, facts.st_mode & S_IRWXU);
	close(fd);
}
