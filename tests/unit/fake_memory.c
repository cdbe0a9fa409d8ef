/*
 * Makes segments and their holes. See fake_memory.h.
 */
#include "tests/unit/fake_memory.h"

#include "daemon/core/model/model.h"
#include "tests/unit/fake_host.h"

#include <assert.h>
#include <check.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

enum { HOLE_BYTE = 0xa5 };

static bool is_within(const void *pointer, const struct memory *memory)
{
	return (uintptr_t)pointer - (uintptr_t)memory->base < memory->bytes;
}

/* The real host would crash: its threads read and write through these pointers until their job completes. */
static void fake_host_assert_unused(const struct fake_host *host, const struct memory *memory)
{
	for (uint64_t i = 0; i < host->file_count; i++) {
		const struct store_job *job = host->files[i];

		for (uint32_t p = 0; job->kind == JOB_SAVE && p < job->save.file_count; p++)
			assert(!is_within(job->save.files[p].bytes, memory));
		for (uint32_t p = 0; job->kind == JOB_READ && p < job->read.file_count; p++)
			assert(!is_within(job->read.files[p].bytes, memory));
		for (uint32_t p = 0; job->kind == JOB_SNAPSHOT && p < job->snapshots.count; p++)
			assert(!is_within(job->snapshots.items[p].file.bytes, memory));
	}
	for (uint64_t i = 0; i < host->apply_count; i++) {
		const struct model *model = host->applies[i]->owner;

		assert(memory->base != model->segments.head_memory.base);
		assert(model->versions.current < 0 || memory->base != model_newest_memory(model)->base);
		assert(model->versions.writing < 0 || memory->base != model_slot_memory(model, (uint32_t)model->versions.writing)->base);
	}
}

/* Nobody has touched it. */
static void hole_check(const struct fake_segment *segment)
{
	const struct hole hole = segment->hole;

	for (uint64_t i = 0; i < hole.bytes; i++)
		assert(segment->base[hole.offset + i] == HOLE_BYTE);
}

/* A daemon that is killed here, or in fake_memory_fill, leaves a hole that is smaller than where its HOLE_BYTEs are. */
static void hole_set(struct fake_host *host, struct fake_segment *segment, const struct memory *memory)
{
	const struct hole before = segment->hole;

	host->segment_bytes += before.bytes;
	host->segment_bytes -= memory->hole_bytes;
	memset(memory->base + memory->hole_offset, HOLE_BYTE, memory->hole_bytes);
	layout_barrier();
	segment->hole = (struct hole){ (uint32_t)memory->hole_offset, (uint32_t)memory->hole_bytes };
}

void fake_memory_hollow(void *context, const struct memory *memory)
{
	struct fake_host *host = context;
	struct fake_segment *segment = &host->segments[memory->fd / 2];

	assert(segment->base == memory->base && memory->hole_offset + memory->hole_bytes <= segment->bytes);
	fake_host_assert_unused(host, memory);
	hole_set(host, segment, memory);
}

void fake_memory_drop(void *context, struct memory *memory)
{
	struct fake_host *host = context;
	struct fake_segment *segment = &host->segments[memory->fd / 2];
	const struct hole hole = segment->hole;

	if (host->crashing)
		return;
	assert(memory->base && segment->base == memory->base && segment->bytes == memory->bytes);
	assert(segment->segment == memory->segment);
	fake_host_assert_unused(host, memory);
	hole_check(segment);
	if (host->arena) {
		segment->base = NULL;
		layout_barrier();
	} else if ((host->keeps || host->was_held[memory->fd / 2]) && host->kept_count < FAKE_KEPT_COUNT_MAX) {
		host->kept[host->kept_count++] = segment->base;
	} else {
		free(segment->base);
	}
	host->segment_count--;
	host->segment_bytes -= segment->bytes - hole.bytes;
	*segment = (struct fake_segment){ 0 };
	*memory = (struct memory){ .fd = -1, .fd_read_only = -1 };
}

int fake_memory_hold(void *context, const struct memory *memory, struct memory *ret_held)
{
	struct fake_host *host = context;

	assert(host->segments[memory->fd / 2].base == memory->base);
	host->was_held[memory->fd / 2] = true;
	host->held_count++;
	*ret_held = (struct memory){ .base = memory->base, .bytes = memory->bytes, .fd = -1, .fd_read_only = -1 };
	return 0;
}

void fake_memory_release(void *context, struct memory *held)
{
	struct fake_host *host = context;

	assert(held->base && host->held_count > 0);
	host->held_count--;
	*held = (struct memory){ .fd = -1, .fd_read_only = -1 };
}

struct fake_arena *fake_arena_create(void)
{
	struct fake_arena *arena = mmap(NULL, sizeof *arena, PROT_READ | PROT_WRITE,
	                                MAP_SHARED | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);

	assert(arena != MAP_FAILED);
	return arena;
}

void fake_arena_destroy(struct fake_arena *arena)
{
	munmap(arena, sizeof *arena);
}

void fake_host_use(struct fake_host *host, struct fake_arena *arena)
{
	host->arena = arena;
	host->segments = arena->segments;
}

uint32_t fake_host_segments(const struct fake_host *host, struct memory *ret_segments)
{
	uint32_t count = 0;

	for (int i = 0; i < FAKE_SEGMENT_COUNT_MAX; i++) {
		const struct hole hole = host->segments[i].hole;

		if (host->segments[i].base)
			ret_segments[count++] = (struct memory){
				.base = host->segments[i].base,
				.bytes = host->segments[i].bytes,
				.segment = host->segments[i].segment,
				.hole_bytes = hole.bytes,
				.fd = 2 * i,
				.fd_read_only = 2 * i + 1,
			};
	}
	return count;
}

void fake_memory_make(struct fake_host *host, struct segment_order *order)
{
	int next = 0;

	for (uint32_t i = 0; i < order->count; i++) {
		struct memory *memory = &order->memory[i];

		while (next < FAKE_SEGMENT_COUNT_MAX && host->segments[next].base)
			next++;
		assert(next < FAKE_SEGMENT_COUNT_MAX && memory->bytes % LAYOUT_PAGE_BYTES == 0);
		assert(!host->arena || memory->bytes <= FAKE_BLOCK_BYTES);
		memory->base = host->arena ? host->arena->blocks[next] : aligned_alloc(LAYOUT_PAGE_BYTES, memory->bytes);
		assert(memory->base);
		memset(memory->base, 0, memory->bytes);
		memory->fd = 2 * next;
		memory->fd_read_only = 2 * next + 1;
		host->segments[next] = (struct fake_segment){ .bytes = memory->bytes, .segment = memory->segment };
		host->segment_count++;
		host->segment_bytes += memory->bytes;
		hole_set(host, &host->segments[next], memory);
		layout_barrier();
		host->segments[next].base = memory->base;
	}
}

void fake_memory_fill(struct fake_host *host, const struct memory *part)
{
	struct fake_segment *segment = &host->segments[part->fd / 2];
	const struct hole hole = segment->hole;
	const uint32_t bytes = (uint32_t)part->hole_bytes;

	/* It may be another one's place by now. */
	if (segment->base != part->base || segment->segment != part->segment)
		return;
	assert(hole.offset == part->hole_offset && hole.bytes >= bytes);
	hole_check(segment);
	segment->hole = (struct hole){ hole.offset + bytes, hole.bytes - bytes };
	layout_barrier();
	memset(segment->base + hole.offset, 0, bytes);
	host->segment_bytes += bytes;
}

uint8_t *fake_host_map(struct fake_host *host, int fd)
{
	ck_assert_int_ge(fd, 0);
	ck_assert_ptr_nonnull(host->segments[fd / 2].base);
	return host->segments[fd / 2].base;
}
