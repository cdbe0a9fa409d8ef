/*
 * Threads take the range piece by piece. See memory_pages.h.
 */
#include "daemon/io/memory/memory_pages.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <unistd.h>

#include "proto/wire/layout.h"

enum {
	PIECE_BYTES = 16 * HUGE_PAGE_BYTES, /* each MADV_COLLAPSE waits for every processor once */
	THREAD_COUNT_MAX = 64,
};

struct range {
	struct allocator *allocator;
	const struct memory *memory;
	uint64_t begin, end;
	_Atomic uint64_t next; /* where the next piece begins; a multiple of PIECE_BYTES */
	atomic_bool lacks_huge_pages;
	atomic_int code; /* of a failure */
};

/* Allocates by writing zeros, on file systems that cannot allocate otherwise. -errno. */
static int zeros_write(int fd, uint64_t offset, uint64_t bytes)
{
	static const uint8_t zeros[64 * 1024];

	while (bytes > 0) {
		ssize_t count = pwrite(fd, zeros, bytes < sizeof zeros ? bytes : sizeof zeros, (off_t)offset);

		if (count < 0 && errno != EINTR)
			return -errno;
		offset += count > 0 ? (uint64_t)count : 0;
		bytes -= count > 0 ? (uint64_t)count : 0;
	}
	return 0;
}

/* It goes in small parts, because a signal ends an allocation and undoes it. */
int memory_pages_reserve(int fd, uint64_t begin, uint64_t end)
{
	int error;

	while (begin < end) {
		uint64_t part = end - begin < HUGE_PAGE_BYTES ? end - begin : HUGE_PAGE_BYTES;

		error = posix_fallocate(fd, (off_t)begin, (off_t)part);
		if (error == ENOSYS || error == EPERM || error == EINVAL)
			error = -zeros_write(fd, begin, part);
		if (error && error != EINTR)
			return -error;
		begin += error ? 0 : part;
	}
	return 0;
}

/*
 * Most hosts give shared memory no huge pages when it is touched, but collapse a range into one on request, if the
 * range has any page at all. That takes a fifth of the time that 512 small pages would. It is best effort.
 */
static void huge_pages_make(struct range *range, uint64_t begin, uint64_t end)
{
	begin = (begin + HUGE_PAGE_BYTES - 1) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
	end = end / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
	if (begin >= end || range->lacks_huge_pages)
		return;
	for (uint64_t at = begin; at < end; at += HUGE_PAGE_BYTES)
		(void)memory_pages_reserve(range->memory->fd, at, at + LAYOUT_PAGE_BYTES);
	/* EAGAIN and EBUSY: one page was in use just now, and the others may succeed. */
	if (madvise(range->memory->base + begin, end - begin, MADV_COLLAPSE) != 0 && errno != EAGAIN && errno != EBUSY)
		range->lacks_huge_pages = true;
}

static void *pieces_make(void *context)
{
	struct range *range = context;
	uint64_t at;

	while (range->code == 0 && (at = atomic_fetch_add(&range->next, PIECE_BYTES)) < range->end) {
		const uint64_t begin = at > range->begin ? at : range->begin;
		const uint64_t end = range->end - at > PIECE_BYTES ? at + PIECE_BYTES : range->end;
		int code;

		huge_pages_make(range, begin, end);
		code = memory_pages_reserve(range->memory->fd, begin, end);
		if (code)
			range->code = code;
		else /* so that the first update has no page faults */
			(void)madvise(range->memory->base + begin, end - begin, MADV_POPULATE_WRITE);
		range->allocator->done_bytes += end - begin;
	}
	return NULL;
}

int memory_pages_make(struct allocator *allocator, const struct memory *memory, uint64_t begin, uint64_t end)
{
	struct range range = {
		.allocator = allocator,
		.memory = memory,
		.begin = begin,
		.end = end,
		.next = begin / PIECE_BYTES * PIECE_BYTES,
	};
	pthread_t helpers[THREAD_COUNT_MAX];
	uint32_t count = 0;

	if (begin == end)
		return 0;
	/* If no further thread can be made, those that there are do it all. */
	while (count + 1 < allocator->thread_count && count < THREAD_COUNT_MAX &&
	       count + 1 < (end - begin) / PIECE_BYTES &&
	       pthread_create(&helpers[count], NULL, pieces_make, &range) == 0)
		count++;
	(void)pieces_make(&range);
	while (count > 0)
		pthread_join(helpers[--count], NULL);
	return range.code;
}
