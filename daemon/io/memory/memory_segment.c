/*
 * Making and taking over segments. See memory_segment.h.
 */
#include "daemon/io/memory/memory_segment.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <linux/magic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "daemon/core/failpoint.h"
#include "proto/wire/layout.h"

enum {
	DESCRIPTOR_COUNT = 2, /* of a segment: one to write, one to be handed to readers */
	SPARE_DESCRIPTOR_COUNT = 256, /* for everything else */
	SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL,
};

#define PREFIX "emad-"

void memory_segment_name(uint64_t segment, char name[MEMORY_NAME_BYTES])
{
	snprintf(name, MEMORY_NAME_BYTES, PREFIX "%016" PRIx64, segment);
}

bool memory_segment_identity(const char *name, uint64_t *ret_segment)
{
	char again[MEMORY_NAME_BYTES];
	uint64_t segment;

	if (strncmp(name, PREFIX, strlen(PREFIX)) != 0 || !isxdigit((unsigned char)name[strlen(PREFIX)]))
		return false;
	segment = strtoull(name + strlen(PREFIX), NULL, 16);
	memory_segment_name(segment, again);
	if (segment == 0 || strcmp(name, again) != 0)
		return false;
	*ret_segment = segment;
	return true;
}

/* Maps a segment at an address where it can have huge pages. */
static uint8_t *map_aligned(int fd, uint64_t bytes)
{
	uint8_t *room = mmap(NULL, bytes + HUGE_PAGE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
	const uintptr_t page_bytes = (uintptr_t)sysconf(_SC_PAGESIZE);
	uintptr_t begin, end;
	uint8_t *base;

	if (room == MAP_FAILED)
		return NULL;
	begin = ((uintptr_t)room + HUGE_PAGE_BYTES - 1) & ~(uintptr_t)(HUGE_PAGE_BYTES - 1);
	end = begin + ((bytes + page_bytes - 1) & ~(page_bytes - 1));
	base = mmap((void *)begin, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0);
	if (base == MAP_FAILED) {
		int error = errno;

		munmap(room, bytes + HUGE_PAGE_BYTES);
		errno = error;
		return NULL;
	}
	if (begin > (uintptr_t)room)
		munmap(room, begin - (uintptr_t)room);
	if ((uintptr_t)room + bytes + HUGE_PAGE_BYTES > end)
		munmap((void *)end, (uintptr_t)room + bytes + HUGE_PAGE_BYTES - end);
	return base;
}

void memory_segment_close(struct memory *memory)
{
	if (memory->base)
		munmap(memory->base, memory->bytes);
	if (memory->fd >= 0)
		close(memory->fd);
	if (memory->fd_read_only >= 0)
		close(memory->fd_read_only);
	*memory = (struct memory){ .fd = -1, .fd_read_only = -1 };
}

/* Makes the second, read-only description of memory->fd, and maps it. -errno. */
static int memory_open(struct memory *memory)
{
	char path[64];

	snprintf(path, sizeof path, "/proc/self/fd/%d", memory->fd);
	memory->fd_read_only = open(path, O_RDONLY | O_CLOEXEC);
	if (memory->fd_read_only < 0)
		return -errno;
	memory->base = map_aligned(memory->fd, memory->bytes);
	return memory->base ? 0 : -errno;
}

/* Makes an empty segment. Returns its descriptor, or -1 with errno. */
static int memory_create(const char *name, const char *label, int directory)
{
	if (directory >= 0)
		return openat(directory, name, O_RDWR | O_CREAT | O_EXCL | O_NOFOLLOW | O_CLOEXEC, 0600);
	return memfd_create(label, MFD_CLOEXEC | MFD_ALLOW_SEALING);
}

/* Allocates the first page and the last, which gives the file its size. */
static int memory_size(const struct memory *memory)
{
	const uint64_t page_bytes = memory->bytes < LAYOUT_PAGE_BYTES ? memory->bytes : LAYOUT_PAGE_BYTES;
	const int code = memory_pages_reserve(memory->fd, 0, page_bytes);

	return code ? code : memory_pages_reserve(memory->fd, memory->bytes - page_bytes, memory->bytes);
}

static int memory_allocate_around(struct allocator *allocator, const struct memory *memory)
{
	const uint64_t hole_offset = memory->hole_bytes > 0 ? memory->hole_offset : 0;
	const int code = memory_pages_make(allocator, memory, 0, hole_offset);

	return code ? code : memory_pages_make(allocator, memory, hole_offset + memory->hole_bytes, memory->bytes);
}

int memory_segment_fill(struct allocator *allocator, const struct memory *memory)
{
	int code = memory_pages_make(allocator, memory, memory->hole_offset, memory->hole_offset + memory->hole_bytes);

	if (code)
		memory_segment_hollow(memory);
	return code;
}

void memory_segment_hollow(const struct memory *memory)
{
	/* If the file system cannot make a hole, the memory stays allocated, although nobody uses it. */
	(void)fallocate(memory->fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)memory->hole_offset,
	                (off_t)memory->hole_bytes);
}

/* Says what an error mostly comes from, and what to do. The error's own text would sound like a lack of memory. */
static const char *hint_of(const struct memory *memory, int directory, int code)
{
	struct rlimit limit;

	if (memory->fd < 0 && directory < 0 && (code == -EPERM || code == -EACCES || code == -ENOSYS))
		return "; the system or container forbids memfd_create: start emad with --segments-dir "
		       "/dev/shm/emad, which does not need it";
	if (code == -EFBIG)
		return "; raise the file size limit (ulimit -f, or systemd's LimitFSIZE=)";
	if (code == -ENOENT && memory->fd >= 0)
		return "; /proc is missing: mount it";
	if (code == -ENOMEM && getrlimit(RLIMIT_AS, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY)
		return "; raise the memory limit (ulimit -v, or systemd's LimitAS=)";
	return "";
}

int memory_segment_make(struct allocator *allocator, struct memory *memory, const char *label, int directory,
			const char **ret_hint)
{
	char name[MEMORY_NAME_BYTES];
	int code;

	memory_segment_name(memory->segment, name);
	memory->base = NULL;
	memory->fd_read_only = -1;
	memory->fd = memory_create(name, label, directory);
	if (memory->fd < 0) {
		code = -errno;
		*ret_hint = hint_of(memory, directory, code);
		return code;
	}
	FAILPOINT("segment-empty");
	code = fchmod(memory->fd, 0600) != 0 ? -errno : memory_size(memory);
	/* Files cannot be sealed. */
	if (!code && directory < 0 && fcntl(memory->fd, F_ADD_SEALS, SEALS) != 0)
		code = -errno;
	FAILPOINT("segment-sized");
	if (!code)
		code = memory_open(memory);
	if (!code)
		code = memory_allocate_around(allocator, memory);
	if (!code)
		return 0;
	*ret_hint = hint_of(memory, directory, code);
	if (directory >= 0)
		unlinkat(directory, name, 0);
	memory_segment_close(memory);
	return code;
}

/* How much of a segment is not allocated: to touch that might be a SIGBUS. Only a tmpfs says so by its blocks. */
static uint64_t hole_measure(int fd, const struct stat *facts)
{
	struct statfs system;
	uint64_t bytes = (uint64_t)facts->st_size, allocated = (uint64_t)facts->st_blocks * 512;

	return fstatfs(fd, &system) == 0 && system.f_type == TMPFS_MAGIC && allocated < bytes ? bytes - allocated : 0;
}

/* Checks that nobody but us can have changed a segment, and that it has its size. */
static int facts_check(int fd, bool is_sealed, const struct stat *facts, struct reason *reason)
{
	int seals = fcntl(fd, F_GET_SEALS);

	if (!S_ISREG(facts->st_mode))
		return reason_set(reason, STATUS_ECORRUPT, "it is not a regular file (mode %07o)", facts->st_mode);
	if (facts->st_uid != geteuid())
		return reason_set(reason, STATUS_ECORRUPT, "it belongs to uid %u, and the daemon is uid %u", facts->st_uid,
		                  geteuid());
	if (facts->st_mode & 077)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "its permissions are %04o instead of 0600, so it was not protected from other users",
		                  facts->st_mode & 07777);
	if (facts->st_size <= 0 || facts->st_size % LAYOUT_PAGE_BYTES != 0)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "it has %jd bytes, which is not a valid size",
		                  (intmax_t)facts->st_size);
	/* A segment may have holes, but one without any memory was never made. */
	if (hole_measure(fd, facts) == (uint64_t)facts->st_size)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "it holds no data (none of its %jd bytes are allocated)", (intmax_t)facts->st_size);
	if ((fcntl(fd, F_GETFL) & O_ACCMODE) != O_RDWR)
		return reason_set(reason, STATUS_ECORRUPT, "it is not open for reading and writing");
	if (is_sealed && (seals < 0 || (seals & SEALS) != SEALS))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "its size is not locked, so another process could resize it and crash the daemon "
		                  "(seals %#x)",
		                  (unsigned)(seals < 0 ? 0 : seals));
	return 0;
}

bool memory_segment_shortage(int code)
{
	return code == -EMFILE || code == -ENFILE || code == -ENOMEM || code == -EAGAIN;
}

int memory_segment_files_short(uint64_t segment_count, struct reason *reason)
{
	uint64_t needed = DESCRIPTOR_COUNT * segment_count + SPARE_DESCRIPTOR_COUNT;
	struct rlimit limit = { 0 };

	(void)getrlimit(RLIMIT_NOFILE, &limit);
	return reason_set(reason, -EMFILE,
	                  "%.200s. The EMAs are preserved, but the limit of %" PRIu64 " open files is too low to "
	                  "load them. Raise it to %" PRIu64 " (ulimit -Hn, docker run --ulimit nofile=, or systemd's "
	                  "LimitNOFILE=)",
	                  reason->text, (uint64_t)limit.rlim_cur, needed);
}

int memory_segment_take(int fd, uint64_t segment, bool is_sealed, struct memory *ret_memory, struct reason *reason)
{
	struct memory memory = { .segment = segment, .fd = fd, .fd_read_only = -1 };
	struct stat facts;
	int code;

	if (fstat(fd, &facts) != 0)
		code = reason_set(reason, STATUS_ECORRUPT, "it cannot be accessed: %s", strerror(errno));
	else
		code = facts_check(fd, is_sealed, &facts, reason);
	if (!code) {
		memory.bytes = (uint64_t)facts.st_size;
		memory.hole_bytes = hole_measure(fd, &facts);
		code = memory_open(&memory);
		if (code)
			code = reason_set(reason, memory_segment_shortage(code) ? code : STATUS_ECORRUPT,
			                  "its %" PRIu64 " bytes cannot be mapped: %s", memory.bytes, strerror(-code));
	}
	if (code) {
		memory_segment_close(&memory);
		return code;
	}
	*ret_memory = memory;
	return 0;
}
