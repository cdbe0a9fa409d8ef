/*
 * See filesystem.h.
 */
#include "proto/system/filesystem.h"

#include "proto/system/user_directory.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

/* ---- calls with a fallback ---- */

bool filesystem_is_unsupported(int error)
{
	return error == ENOLCK || error == ENOSYS || error == EOPNOTSUPP || error == EINVAL;
}

int filesystem_lock(int fd, int operation)
{
	return flock(fd, operation) == 0 || filesystem_is_unsupported(errno) ? 0 : -1;
}

int filesystem_sync_directory(int fd)
{
	return fsync(fd) == 0 || filesystem_is_unsupported(errno) ? 0 : -1;
}

int filesystem_exchange(const char *from, const char *to, const char *spare)
{
	int error;

	if (renameat2(AT_FDCWD, from, AT_FDCWD, to, RENAME_EXCHANGE) == 0)
		return 0;
	if (!filesystem_is_unsupported(errno) || rename(to, spare) != 0)
		return -1;
	if (rename(from, to) == 0) {
		(void)rename(spare, from);
		return 0;
	}
	error = errno;
	(void)rename(spare, to);
	errno = error;
	return -1;
}

/* ---- mounts ---- */

static bool is_listed(const char *word, const char *list, char separator)
{
	const size_t bytes = strlen(word);

	for (const char *at = list; bytes > 0 && (at = strstr(at, word)); at++)
		if ((at == list || at[-1] == separator) && (at[bytes] == separator || at[bytes] == '\0'))
			return true;
	return false;
}

static bool is_local(const char *type)
{
	return is_listed(type, "ext2 ext3 ext4 xfs btrfs zfs f2fs bcachefs tmpfs ramfs overlay rootfs", ' ');
}

/* By the marks of Docker, Podman and enroot. */
static bool is_in_container(void)
{
	return access("/.dockerenv", F_OK) == 0 || access("/run/.containerenv", F_OK) == 0 || secure_getenv("ENROOT_PID");
}

/* root: the directory of the file system that is mounted. Without an overlay, a container has such a one at "/". */
static enum filesystem_life life_of(const char *type, const char *root, const char *mount_point)
{
	const bool is_directory_as_root = strcmp(mount_point, "/") == 0 && strcmp(root, "/") != 0;

	if (is_listed(type, "tmpfs ramfs devtmpfs rootfs", ' '))
		return FILESYSTEM_IN_MEMORY;
	if (is_listed(type, "overlay aufs fuse-overlayfs fuse.fuse-overlayfs", ' '))
		return FILESYSTEM_IN_CONTAINER;
	return is_directory_as_root && is_in_container() ? FILESYSTEM_IN_CONTAINER : FILESYSTEM_PERSISTS;
}

/* nfs(5), mount.lustre(8) and mount.cifs(8) describe these options. */
static bool has_local_locks(const char *options)
{
	static const char *const names[] = {"nolock", "local_lock=all", "local_lock=flock", "localflock", "nobrl"};

	for (size_t i = 0; i < sizeof names / sizeof names[0]; i++)
		if (is_listed(names[i], options, ','))
			return true;
	return false;
}

/* The kernel writes a blank in a path as \040. */
static void unescape(char *text)
{
	char *to = text;

	for (; *text; to++) {
		const bool is_escape = *text == '\\' && strspn(text + 1, "01234567") >= 3;

		*to = (char)(is_escape ? (text[1] - '0') * 64 + (text[2] - '0') * 8 + (text[3] - '0') : *text);
		text += is_escape ? 4 : 1;
	}
	*to = '\0';
}

static bool is_below(const char *path, const char *directory)
{
	const size_t bytes = strlen(directory);

	return bytes == 1 || (strncmp(path, directory, bytes) == 0 && (path[bytes] == '/' || path[bytes] == '\0'));
}

/* Takes a line of mountinfo (see proc(5)) if its mount covers the path, and is not above the one found so far. */
static void mount_take(char *line, const char *path, struct filesystem *filesystem)
{
	char *tail = strstr(line, " - "), *root = NULL, *point, *type, *options;
	const uint64_t id = strtoull(line, NULL, 10);

	if (!tail)
		return;
	tail += 3;
	for (int field = 0; field < 4; field++)
		root = strsep(&line, " ");
	point = strsep(&line, " ");
	type = strsep(&tail, " ");
	(void)strsep(&tail, " ");
	options = strsep(&tail, "\n");
	if (!point || !options)
		return;
	unescape(point);
	if (!is_below(path, point) || strlen(point) < strlen(filesystem->mount_point))
		return;
	filesystem->mount_id = id;
	snprintf(filesystem->mount_point, sizeof filesystem->mount_point, "%s", point);
	snprintf(filesystem->type, sizeof filesystem->type, "%s", type);
	filesystem->is_local = is_local(type);
	filesystem->life = life_of(type, root, point);
	filesystem->lacks = has_local_locks(options) ? FILESYSTEM_LACKS_SHARED_LOCKS : 0;
}

/* False: the list of mounts cannot be read. */
static bool mount_find(const char *path, struct filesystem *ret_filesystem)
{
	FILE *mounts = fopen("/proc/self/mountinfo", "re");
	size_t capacity = 0;
	char *line = NULL;
	bool is_whole;

	*ret_filesystem = (struct filesystem){.mount_point = "/", .type = "unknown", .owner = geteuid()};
	snprintf(ret_filesystem->path, sizeof ret_filesystem->path, "%s", path);
	if (!mounts)
		return false;
	while (getline(&line, &capacity, mounts) > 0)
		mount_take(line, path, ret_filesystem);
	is_whole = feof(mounts);
	free(line);
	fclose(mounts);
	return is_whole;
}

void filesystem_find(const char *path, struct filesystem *ret_filesystem)
{
	char head[PATH_MAX], real[2 * PATH_MAX];
	char *slash;

	/* Resolves the longest part that exists, and appends the rest. */
	snprintf(head, sizeof head, "%s", path);
	while (!realpath(head, real)) {
		slash = strrchr(head, '/');
		if (!slash || slash == head) {
			head[0] = real[0] = '\0';
			break;
		}
		*slash = '\0';
	}
	strncat(real, path + strlen(head), PATH_MAX - 1);
	(void)mount_find(real, ret_filesystem);
}

uint64_t filesystem_mount_id(const char *path)
{
	struct filesystem filesystem;

	(void)mount_find(path, &filesystem);
	return filesystem.mount_id;
}

bool filesystem_is_mounted(const char *mount_point)
{
	struct filesystem filesystem;

	return !mount_find(mount_point, &filesystem) || strcmp(filesystem.mount_point, mount_point) == 0;
}

const char *filesystem_volatile(const struct filesystem *filesystem)
{
	switch (filesystem->life) {
	case FILESYSTEM_IN_MEMORY:
		return "tmpfs";
	case FILESYSTEM_IN_CONTAINER:
		return "container";
	case FILESYSTEM_PERSISTS:
		break;
	}
	return NULL;
}

/* The daemons of a user's jobs share the note, because each has a new runtime directory. */
static FILE *note_open(const char *runtime_dir, const char *mode)
{
	char path[PATH_MAX], user_dir[RUNTIME_DIR_BYTES];

	if (user_directory_of(runtime_dir, user_dir))
		runtime_dir = user_dir;
	snprintf(path, sizeof path, "%s/" USER_DIRECTORY_MOUNT, runtime_dir);
	return fopen(path, mode);
}

void filesystem_remember(const char *runtime_dir, const char *state_dir, const char *mount_point)
{
	FILE *note = note_open(runtime_dir, "we");

	if (!note)
		return;
	fprintf(note, "%s\n%s\n", state_dir, mount_point);
	fclose(note);
}

static bool line_read(FILE *file, char ret_line[PATH_MAX])
{
	char *end = fgets(ret_line, PATH_MAX, file) ? strchr(ret_line, '\n') : NULL;

	if (end)
		*end = '\0';
	return end != NULL;
}

bool filesystem_recall(const char *runtime_dir, const char *state_dir, char ret_mount_point[PATH_MAX])
{
	FILE *note = note_open(runtime_dir, "re");
	char line[PATH_MAX];
	const bool is_noted = note && line_read(note, line) && strcmp(line, state_dir) == 0 && line_read(note, line);

	if (note)
		fclose(note);
	if (is_noted)
		strcpy(ret_mount_point, line);
	return is_noted;
}

/* ---- trying ---- */

static uint32_t lack_if(int result, enum filesystem_lack lack)
{
	return result != 0 && filesystem_is_unsupported(errno) ? lack : 0;
}

static int probe_create(const struct filesystem *filesystem, char ret_path[PATH_MAX + 32])
{
	snprintf(ret_path, PATH_MAX + 32, "%s/.emad-probe-XXXXXX", filesystem->path);
	return mkostemp(ret_path, O_CLOEXEC);
}

/* Some file systems grant every lock. */
static uint32_t locks_try(int fd, const char *path)
{
	int rival;
	bool is_granted_twice;

	if (flock(fd, LOCK_EX | LOCK_NB) != 0)
		return lack_if(-1, FILESYSTEM_LACKS_LOCKS);
	rival = open(path, O_RDWR | O_CLOEXEC);
	is_granted_twice = rival >= 0 && flock(rival, LOCK_EX | LOCK_NB) == 0;
	if (rival >= 0)
		close(rival);
	return is_granted_twice ? FILESYSTEM_LACKS_LOCKS : 0;
}

static void probe_remove(int fd, const char *path)
{
	if (fd < 0)
		return;
	/* NFS would keep a file that is still open under another name. */
	close(fd);
	(void)unlink(path);
}

int filesystem_probe(struct filesystem *filesystem)
{
	char one[PATH_MAX + 32], other[PATH_MAX + 32];
	const int directory = open(filesystem->path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	const int first = directory < 0 ? -1 : probe_create(filesystem, one);
	const int second = first < 0 ? -1 : probe_create(filesystem, other);
	struct stat status;
	int code = 0;

	if (second < 0 || fstat(first, &status) != 0) {
		code = -errno;
	} else {
		filesystem->owner = status.st_uid;
		filesystem->lacks |= status.st_uid != geteuid() ? FILESYSTEM_LACKS_OWNERS : 0;
		filesystem->lacks |= locks_try(first, one);
		filesystem->lacks |=
			lack_if(renameat2(AT_FDCWD, one, AT_FDCWD, other, RENAME_EXCHANGE), FILESYSTEM_LACKS_EXCHANGE);
	}
	probe_remove(first, one);
	probe_remove(second, other);
	if (!code)
		filesystem->lacks |= lack_if(fsync(directory), FILESYSTEM_LACKS_SYNC);
	if (directory >= 0)
		close(directory);
	return code;
}

void filesystem_describe(const struct filesystem *filesystem, char *text, size_t capacity)
{
	/* In the order of enum filesystem_lack. */
	static const char *const phrases[] = {
		"cannot synchronise directories, so a power cut may undo the newest checkpoint",
		"does not support locks, which emad works around",
		"has locks for one node only, which emad works around",
		"cannot exchange two directories atomically, which emad works around",
		"does not report the real owners of files, which emad works around",
	};
	size_t used = 0;

	text[0] = '\0';
	for (size_t i = 0; i < sizeof phrases / sizeof phrases[0] && used < capacity; i++)
		if (filesystem->lacks & 1u << i)
			used += (size_t)snprintf(text + used, capacity - used, "%s%s", used ? "; " : "", phrases[i]);
}
