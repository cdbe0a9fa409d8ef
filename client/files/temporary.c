/*
 * A name is .emad-export-HOST-OUTPUT-NUMBER.tmp. Its owner locks byte NUMBER of the directory before it creates
 * anything, and the kernel drops that lock when the owner dies. Locks on a directory hold within one kernel and one
 * mount, which HOST identifies. What has another HOST is removed once it has not changed for a day. See temporary.h.
 */
#include "client/files/temporary.h"

#include "client/connection/error.h"
#include "client/emad.h"
#include "proto/util/name.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define BEGIN ".emad-export-"

enum { ABANDONED_SECONDS = 24 * 60 * 60, TAG_BYTES = 9, NAME_BYTES = 47 };

bool temporary_is_name(const char *name)
{
	return strncmp(name, BEGIN, strlen(BEGIN)) == 0 && name_ends(name, ".tmp");
}

const char *temporary_shown(const char *path)
{
	const char *name = strstr(path, BEGIN), *slash = name ? strchr(name, '/') : NULL;

	return slash ? temporary_shown(slash + 1) : path;
}

/* Goes on after a failure, so that one file which must stay does not keep all others. */
static int entry_remove(int parent, const char *name)
{
	const int fd = openat(parent, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
	_Alignas(struct dirent64) char entries[1024];

	for (long bytes; fd >= 0 && (bytes = syscall(SYS_getdents64, fd, entries, sizeof(entries))) > 0;) {
		for (long at = 0; at < bytes;) {
			const struct dirent64 *entry = (const void *)(entries + at);

			if (strcmp(entry->d_name, ".") != 0 && strcmp(entry->d_name, "..") != 0)
				(void)entry_remove(fd, entry->d_name);
			at += entry->d_reclen;
		}
	}
	if (fd >= 0)
		(void)close(fd);
	return unlinkat(parent, name, fd >= 0 ? AT_REMOVEDIR : 0) < 0 && errno != ENOENT ? -errno : 0;
}

int temporary_remove(const char *path)
{
	return entry_remove(AT_FDCWD, path);
}

/* source: FNV-1a */
static uint32_t text_hash(const char *text)
{
	uint32_t hash = 2166136261U;

	for (; *text; text++)
		hash = (hash ^ (uint8_t)*text) * 16777619U;
	return hash;
}

/* Returns `otherwise` if the host is unknown. */
static uint32_t host_of(int directory, uint32_t otherwise)
{
	const int fd = open("/proc/sys/kernel/random/boot_id", O_RDONLY | O_CLOEXEC);
	char boot[40] = "";
	struct stat facts;
	const bool is_known = fd >= 0 && read(fd, boot, sizeof(boot) - 1) > 0 && fstat(directory, &facts) == 0;

	if (fd >= 0)
		(void)close(fd);
	return is_known ? text_hash(boot) ^ (uint32_t)facts.st_dev : otherwise;
}

static struct flock byte_of(const char *name, short type)
{
	const off_t number = (off_t)strtoull(name + strlen(BEGIN) + 2 * (size_t)TAG_BYTES, NULL, 16);

	return (struct flock){.l_type = type, .l_start = number, .l_len = 1};
}

static bool is_abandoned(int directory, const char *name, const char *own, bool is_only_writer)
{
	const size_t host_at = strlen(BEGIN), output_at = host_at + TAG_BYTES;
	const bool has_tags = strlen(name) == NAME_BYTES;
	struct stat facts;

	if (fstatat(directory, name, &facts, AT_SYMLINK_NOFOLLOW) < 0)
		return false;
	if (has_tags && memcmp(name + host_at, own + host_at, TAG_BYTES) == 0) {
		struct flock byte = byte_of(name, F_WRLCK);

		return fcntl(directory, F_OFD_GETLK, &byte) == 0 && byte.l_type == F_UNLCK;
	}
	if (has_tags && is_only_writer && memcmp(name + output_at, own + output_at, TAG_BYTES) == 0)
		return true;
	/* Only this guess asks for the owner, since a mount that maps owners shows no file as the user's own. */
	return facts.st_uid == geteuid() && time(NULL) - facts.st_ctime > ABANDONED_SECONDS;
}

static void leftovers_remove(const char *parent, const char *own, bool is_only_writer)
{
	DIR *directory = opendir(parent);

	for (const struct dirent *entry; directory && (entry = readdir(directory));) {
		if (temporary_is_name(entry->d_name) &&
		    is_abandoned(dirfd(directory), entry->d_name, own, is_only_writer))
			(void)entry_remove(dirfd(directory), entry->d_name);
	}
	if (directory)
		(void)closedir(directory);
}

int temporary_reserve(const char *beside, bool is_only_writer, struct temporary *ret_temporary)
{
	const char *output = basename(beside);
	const int parent_bytes = (int)(output - beside);
	char parent[PATH_MAX], name[NAME_BYTES + 1];
	uint64_t random;
	struct flock byte;

	if ((size_t)parent_bytes + sizeof(name) > sizeof(parent))
		return -ENAMETOOLONG;
	if (getrandom(&random, sizeof(random), 0) != sizeof(random))
		return -errno;
	(void)snprintf(parent, sizeof(parent), "%.*s.", parent_bytes, beside);
	/* A directory that cannot be opened gets no lock. The caller reports it if it cannot be written either. */
	ret_temporary->lock = open(parent, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	(void)snprintf(name, sizeof(name), BEGIN "%08" PRIx32 "-%08" PRIx32 "-%012" PRIx64 ".tmp",
		       host_of(ret_temporary->lock, (uint32_t)random), text_hash(output), random >> 16);
	byte = byte_of(name, F_RDLCK);
	if (fcntl(ret_temporary->lock, F_OFD_SETLK, &byte) < 0)
		name[strlen(BEGIN)] = 'x'; /* Without a lock, the name must pass for another host's. */
	else
		leftovers_remove(parent, name, is_only_writer);
	(void)snprintf(ret_temporary->path, sizeof(ret_temporary->path), "%.*s%s", parent_bytes, beside, name);
	return 0;
}

void temporary_release(struct temporary *temporary)
{
	if (!temporary->path[0])
		return;
	(void)temporary_remove(temporary->path);
	if (temporary->lock >= 0)
		(void)close(temporary->lock);
	temporary->path[0] = '\0';
}

int emad_output_temporary(const char *path, char **ret_path, int *ret_fd)
{
	struct temporary temporary;
	int code = temporary_reserve(path, false, &temporary);

	if (!code && !(*ret_path = strdup(temporary.path))) {
		temporary_release(&temporary);
		code = -ENOMEM;
	}
	if (!code)
		*ret_fd = temporary.lock;
	return error_report(code, &(struct reason){""});
}
