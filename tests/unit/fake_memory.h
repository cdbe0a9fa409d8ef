/*
 * The fake host's memory: segments from the heap, or from an arena that outlives the process.
 */
#pragma once

#include "daemon/core/host.h"
#include "proto/wire/layout.h"

struct fake_host;

enum {
	FAKE_SEGMENT_COUNT_MAX = 256,
	FAKE_BLOCK_BYTES = 1024 * 1024,
};

struct fake_segment {
	uint8_t *base;
	uint64_t bytes;
	uint64_t segment;
	_Atomic struct hole {
		uint32_t offset, bytes;
	} hole; /* holds HOLE_BYTEs, which must stay there. Atomic, because the daemon may be killed at any instruction */
};

/*
 * Memory that outlives the process, for daemons that are killed: a block for each segment, and who has which. Made by
 * fake_arena_create before anybody forks.
 */
struct fake_arena {
	struct fake_segment segments[FAKE_SEGMENT_COUNT_MAX];
	_Alignas(LAYOUT_PAGE_BYTES) uint8_t blocks[FAKE_SEGMENT_COUNT_MAX][FAKE_BLOCK_BYTES];
};

/* For a host that is not started yet: its segments lie there from now on. */
struct fake_arena *fake_arena_create(void);
void fake_arena_destroy(struct fake_arena *arena);
void fake_host_use(struct fake_host *host, struct fake_arena *arena);

/* The segments that are there, as the next daemon is handed them. Returns how many; room for FAKE_SEGMENT_COUNT_MAX. */
uint32_t fake_host_segments(const struct fake_host *host, struct memory *ret_segments);

/* The memory behind a descriptor that came with a reply. */
uint8_t *fake_host_map(struct fake_host *host, int fd);

/* For the host's table. */
void fake_memory_hollow(void *context, const struct memory *memory);
void fake_memory_drop(void *context, struct memory *memory);
int fake_memory_hold(void *context, const struct memory *memory, struct memory *ret_held);
void fake_memory_release(void *context, struct memory *held);

/* Makes the segments of an order. */
void fake_memory_make(struct fake_host *host, struct segment_order *order);

/* Gives memory to the beginning of a hole, or to all of it. */
void fake_memory_fill(struct fake_host *host, const struct memory *part);
