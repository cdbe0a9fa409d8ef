/*
 * Inside memory.c, the thread that makes and drops segments, and memory_found.c, which finds those of earlier daemons.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "daemon/io/common/work_queue.h"
#include "daemon/io/memory/memory.h"
#include "daemon/io/memory/memory_directory.h"
#include "daemon/io/memory/memory_pages.h"

/* What the thread does with a segment that exists. */
enum segment_job_kind {
	SEGMENT_JOB_HOLLOW, /* frees the memory in its hole */
	SEGMENT_JOB_DROP,   /* frees the segment */
	SEGMENT_JOB_CLOSE,  /* unmaps and closes it, and leaves it to the next daemon */
	SEGMENT_JOB_ADOPT,  /* maps the pages of an earlier daemon's segment, and makes them huge */
};

/* A segment whose pages are still to be made huge. */
struct small_paged {
	LIST_ENTRY(small_paged) link;
	uint8_t *base;
	uint64_t bytes, done_bytes;
	bool unmapped; /* its pages are there, but not yet mapped in this process */
	bool hopeless; /* its pages cannot be made huge */
};

struct memory_maker {
	struct work_queue *queue;
	bool leaves;                          /* the loop thread's */
	LIST_HEAD(, small_paged) small_paged; /* owned; the thread's own */
	struct allocator allocator;
	_Atomic uint64_t order_bytes; /* of the order that is being fulfilled; 0: there is none */
	struct memory_directory directory;
	struct memory_options options;
};

/* Queues a job behind all orders so far. False: out of memory. */
bool memory_pass(struct memory_maker *maker, enum segment_job_kind kind, const struct memory *memory);

/* Removes a segment's name from the directory and from the service manager: it may have been kept at either. */
void memory_forget(const struct memory_maker *maker, const char *name);
