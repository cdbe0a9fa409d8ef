/*
 * Allocates the pages of a segment, with several threads: the kernel clears only a few gigabytes a second on each.
 */
#pragma once

#include <stdatomic.h>
#include <stdint.h>
#include <sys/mman.h>

#include "daemon/core/host.h"

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

enum { HUGE_PAGE_BYTES = 2 * 1024 * 1024 };

struct allocator {
	uint32_t thread_count;       /* at most, with the calling one */
	_Atomic uint64_t done_bytes; /* grows as pages are allocated; any thread may read it */
};

/* Allocates a range of a file, and makes the file longer if needed. -errno. */
int memory_pages_reserve(int fd, uint64_t begin, uint64_t end);

/* Allocates a range of a mapped segment, in huge pages where the kernel has them, and maps the pages. -errno. */
int memory_pages_make(struct allocator *allocator, const struct memory *memory, uint64_t begin, uint64_t end);
