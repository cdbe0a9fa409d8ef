/*
 * The thread that makes and drops segments. See memory.h.
 */
#include "daemon/io/memory/memory.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/resource.h>
#include <unistd.h>

#include "daemon/core/failpoint.h"
#include "daemon/io/common/thread_room.h"
#include "proto/system/memory_group.h"
#include "daemon/io/memory/memory_inner.h"
#include "daemon/io/memory/memory_segment.h"

enum {
	SPARE_BYTES = 64 * 1024 * 1024,
	COLLAPSE_BYTES = 16 * 1024 * 1024, /* at a time, so that orders do not wait long */
};

/* ---- segments ---------------------------------------------------------------------------------------------------- */

/* Keeps a segment where the next daemon finds it. Of an order's failures the first is said. */
static void segment_keep(const struct memory_maker *maker, const struct memory *memory, struct reason *reason)
{
	char name[MEMORY_NAME_BYTES];
	int code;

	if (!maker->options.keep)
		return;
	memory_segment_name(memory->segment, name);
	code = maker->options.keep(maker->options.context, name, memory->fd);
	if (code && !reason->text[0])
		reason_set(reason, code,
		           "the EMAs work, but a crash of the daemon would lose the updates since the last "
		           "checkpoint, because shared memory (%s) will not survive a restart: %s",
		           name,
		           code == -EXFULL ? "systemd can keep no more files. Raise FileDescriptorStoreMax= in "
		                             "the daemon's unit, and restart it"
		                           : strerror(-code));
}

void memory_forget(const struct memory_maker *maker, const char *name)
{
	if (maker->directory.fd >= 0)
		unlinkat(maker->directory.fd, name, 0);
	if (maker->options.forget)
		maker->options.forget(maker->options.context, name);
}

static void segment_give_back(const struct memory_maker *maker, struct memory *memory)
{
	char name[MEMORY_NAME_BYTES];

	memory_segment_name(memory->segment, name);
	memory_forget(maker, name);
	FAILPOINT("segment-forgotten");
	memory_segment_close(memory);
}

/* How many bytes an order takes. */
static uint64_t order_bytes(const struct segment_order *order)
{
	uint64_t bytes = 0;

	for (uint32_t i = 0; i < order->count; i++)
		bytes += order->kind == ORDER_FILL ? order->memory[i].hole_bytes : order->memory[i].bytes - order->memory[i].hole_bytes;
	return bytes;
}

/* Whether our control groups leave so much memory. The trainer takes a part of it in its first step. */
static int first_step_check(struct segment_order *order, uint64_t need)
{
	const uint64_t have = memory_group_available_bytes();

	if (have >= need && have - need >= SPARE_BYTES)
		return 0;
	order->lacking_bytes = need + SPARE_BYTES - have;
	return reason_set(&order->reason, STATUS_EMEMORY,
	                  "the EMA, the gradients and the optimizer state together need %" PRIu64 " MB, but only "
	                  "%" PRIu64 " MB are left in this container (%d MB must stay free): give the container more "
	                  "memory, or train a smaller model",
	                  MAX(need / 1000000, 1), have / 1000000, SPARE_BYTES / 1000000);
}

/* Whether a quarter of the address space that `ulimit -v` allows stays free. A hole has its addresses already. */
static bool has_spare_addresses(const struct segment_order *order)
{
	struct rlimit limit;
	uint64_t page_count;
	char text[32];
	FILE *file;

	if (order->kind == ORDER_FILL || getrlimit(RLIMIT_AS, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY)
		return true;
	file = fopen("/proc/self/statm", "re");
	if (!file)
		return false;
	page_count = fgets(text, sizeof text, file) ? strtoull(text, NULL, 10) : 0;
	fclose(file);
	return page_count > 0 && page_count * (uint64_t)getpagesize() + order_bytes(order) <= limit.rlim_cur / 4 * 3;
}

/* Whether a quarter of the memory, and of the directory of segments, stays available if so much is taken. */
static bool has_spare(const struct memory_maker *maker, uint64_t need, uint64_t have)
{
	return have >= need && have - need >= memory_total_bytes() / 4 &&
	       (maker->directory.fd < 0 || memory_directory_has_spare(&maker->directory, need));
}

/* Whether this host has room for an order. */
static int room_check(const struct memory_maker *maker, struct segment_order *order)
{
	uint64_t need = order_bytes(order), have = memory_available_bytes();

	order->lacking_bytes = need;
	if (order->is_optional && !(has_spare(maker, need, have) && has_spare_addresses(order)))
		return reason_set(&order->reason, STATUS_EMEMORY, "less than a quarter of the memory would stay available");
	if (order->first_step_bytes > 0 && first_step_check(order, need + order->first_step_bytes) != 0)
		return STATUS_EMEMORY;
	if (have < need || have - need < SPARE_BYTES) {
		order->lacking_bytes = need + SPARE_BYTES - have;
		return reason_set(&order->reason, STATUS_EMEMORY,
		                  "%" PRIu64 " MB are needed, but only %" PRIu64 " MB are available %s (%d MB must "
		                  "stay free): free some memory",
		                  MAX(need / 1000000, 1), have / 1000000,
		                  memory_group_available_bytes() <= have ? "in this container" : "on this host", SPARE_BYTES / 1000000);
	}
	return maker->directory.fd >= 0 ? memory_directory_check(&maker->directory, need, &order->reason) : 0;
}

/* Writes why a segment could not be made. hint: what to do about it, or "". */
static int order_fail(const struct memory_maker *maker, struct segment_order *order, uint64_t bytes, int code,
                      const char *hint)
{
	return reason_set(&order->reason, code == -ENOSPC || code == -ENOMEM ? STATUS_EMEMORY : code,
	                  "cannot allocate %" PRIu64 " bytes of shared memory%s%.200s: %s%s", bytes,
	                  maker->directory.fd >= 0 ? " in " : "", maker->directory.fd >= 0 ? maker->directory.path : "",
	                  strerror(-code), hint);
}

/* Makes all segments of an order, or none: then the order is as it was, and may be given again. */
static int segments_make(struct memory_maker *maker, struct segment_order *order)
{
	for (uint32_t i = 0; i < order->count; i++) {
		struct memory plan = order->memory[i];
		const char *hint;
		int code = memory_segment_make(&maker->allocator, &order->memory[i], order->label, maker->directory.fd,
					       &hint);

		if (!code)
			continue;
		order->memory[i] = plan;
		code = order_fail(maker, order, plan.bytes, code, hint);
		while (i-- > 0) {
			plan = order->memory[i];
			segment_give_back(maker, &order->memory[i]);
			order->memory[i] = (struct memory){
				.bytes = plan.bytes,
				.hole_offset = plan.hole_offset,
				.hole_bytes = plan.hole_bytes,
				.fd = -1,
				.fd_read_only = -1,
			};
		}
		return code;
	}
	for (uint32_t i = 0; maker->directory.fd < 0 && i < order->count; i++)
		segment_keep(maker, &order->memory[i], &order->reason);
	return 0;
}

static void order_fulfil(struct memory_maker *maker, struct segment_order *order)
{
	const struct memory *part = &order->memory[0];
	int code;

	order->reason.text[0] = '\0';
	order->status = room_check(maker, order);
	if (order->status == 0 && order->kind != ORDER_FILL) {
		order->status = segments_make(maker, order);
	} else if (order->status == 0) {
		code = memory_segment_fill(&maker->allocator, part);
		order->status = code ? order_fail(maker, order, part->hole_bytes, code, "") : 0;
	}
}

/* ---- the thread -------------------------------------------------------------------------------------------------- */

/*
 * Huge pages spare updates a good part of their address translation (measured: a fifth of the time), but the kernel
 * takes a second or more a gigabyte to make them from small ones. So what could not be allocated in huge pages is
 * handed out first, and made huge when there is nothing else to do. All of it is best effort.
 */
static void collapse_later(struct memory_maker *maker, uint8_t *base, uint64_t bytes, bool unmapped)
{
	struct small_paged *small = bytes < HUGE_PAGE_BYTES ? NULL : malloc(sizeof *small);

	if (!small)
		return;
	*small = (struct small_paged){
		.base = base,
		.bytes = bytes,
		.unmapped = unmapped,
	};
	LIST_INSERT_HEAD(&maker->small_paged, small, link);
}

/* Forgets all memory with small pages of which a part lies in a range. */
static void collapse_forget(struct memory_maker *maker, const uint8_t *base, uint64_t bytes)
{
	for (struct small_paged *small = LIST_FIRST(&maker->small_paged), *next; small; small = next) {
		next = LIST_NEXT(small, link);
		if (small->base < base + bytes && base < small->base + small->bytes) {
			LIST_REMOVE(small, link);
			free(small);
		}
	}
}

/* False: nothing is left to do. */
static bool collapse_some(void *context)
{
	struct memory_maker *maker = context;
	struct small_paged *small = LIST_FIRST(&maker->small_paged);
	uint64_t left, bytes;

	if (!small)
		return false;
	left = small->bytes - small->done_bytes;
	/* Each part ends where a huge page does, so that none is left out between two parts. */
	bytes = COLLAPSE_BYTES - (uintptr_t)(small->base + small->done_bytes) % HUGE_PAGE_BYTES;
	bytes = left < bytes ? left : bytes;
	if (small->unmapped)
		(void)madvise(small->base + small->done_bytes, bytes, MADV_POPULATE_WRITE);
	/* EAGAIN and EBUSY: one page was in use just now, and the others may succeed. */
	if (!small->hopeless && madvise(small->base + small->done_bytes, bytes, MADV_COLLAPSE) != 0)
		small->hopeless = errno != EAGAIN && errno != EBUSY;
	small->done_bytes += bytes;
	if (bytes == left || (small->hopeless && !small->unmapped))
		collapse_forget(maker, small->base, small->bytes);
	return true;
}

/* Notes all memory that an order brought, in case some of it has small pages. */
static void order_tend(struct memory_maker *maker, const struct segment_order *order)
{
	for (uint32_t i = 0; order->status == 0 && i < order->count; i++) {
		const struct memory *memory = &order->memory[i];
		uint64_t hole_end = memory->hole_offset + memory->hole_bytes;

		if (order->kind == ORDER_FILL) {
			collapse_later(maker, memory->base + memory->hole_offset, memory->hole_bytes, false);
		} else {
			collapse_later(maker, memory->base, memory->hole_offset, false);
			collapse_later(maker, memory->base + hole_end, memory->bytes - hole_end, false);
		}
	}
}

struct segment_job {
	struct work work;
	enum segment_job_kind kind;
	struct memory memory;
};

static void segment_job_run(void *context, struct work *work)
{
	struct memory_maker *maker = context;
	struct segment_job *job = WORK_OWNER(work, struct segment_job);
	struct memory *memory = &job->memory;

	switch (job->kind) {
	case SEGMENT_JOB_HOLLOW:
		collapse_forget(maker, memory->base + memory->hole_offset, memory->hole_bytes);
		memory_segment_hollow(memory);
		break;
	case SEGMENT_JOB_DROP:
		collapse_forget(maker, memory->base, memory->bytes);
		segment_give_back(maker, memory);
		break;
	case SEGMENT_JOB_CLOSE:
		collapse_forget(maker, memory->base, memory->bytes);
		memory_segment_close(memory);
		break;
	case SEGMENT_JOB_ADOPT:
		collapse_later(maker, memory->base, memory->bytes, true);
		break;
	}
	free(job);
}

static void order_run(void *context, struct work *work)
{
	struct segment_order *order = WORK_OWNER(work, struct segment_order);
	struct memory_maker *maker = context;
	/* A model grows while it trains, and on a small host the workers are as many as the cores. */
	const bool spares_core = order->kind == ORDER_FILL || order->kind == ORDER_EXTRA_SLOT;

	maker->allocator.thread_count = maker->options.thread_count - (spares_core && maker->options.thread_count > 1);
	maker->allocator.done_bytes = 0;
	maker->order_bytes = order_bytes(order);
	order_fulfil(maker, order);
	maker->order_bytes = 0;
	order_tend(maker, order);
}

struct receiver {
	void (*made)(void *context, struct segment_order *order);
	void *context;
};

static void order_done(void *context, struct work *work)
{
	const struct receiver *receiver = context;

	receiver->made(receiver->context, WORK_OWNER(work, struct segment_order));
}

static void order_drop(void *context, struct work *work)
{
	struct segment_order *order = WORK_OWNER(work, struct segment_order);

	for (uint32_t i = 0; order->status == 0 && order->kind != ORDER_FILL && i < order->count; i++)
		segment_give_back(context, &order->memory[i]);
	free(order);
}

static void disk_warn(const struct memory_maker *maker)
{
	char text[512];

	snprintf(text, sizeof text,
	         "updates will be slow, because the shared memory directory '%.200s' is on a disk, not on a tmpfs: "
	         "use --segments-dir /dev/shm/emad",
	         maker->directory.path);
	maker->options.say(maker->options.context, EVENT_WARNING, text);
}

int memory_start(const struct memory_options *options, struct memory_maker **ret_maker, struct reason *reason)
{
	struct memory_maker *maker = calloc(1, sizeof *maker);
	const struct work_queue_options queue = {
		.name = "emad-memory",
		.context = maker,
		.idle = collapse_some,
		.wake = options->wake,
		.wake_context = options->context,
	};
	int error = 0;

	if (!maker)
		return reason_set(reason, -ENOMEM, "not enough memory to start");
	maker->options = *options;
	maker->directory.fd = -1;
	if (options->directory && options->directory[0])
		error = memory_directory_open(options->directory, &maker->directory, reason);
	if (error) {
		free(maker);
		return error;
	}
	if (maker->directory.fd >= 0 && !maker->directory.is_memory)
		disk_warn(maker);
	error = work_queue_start(&queue, &maker->queue);
	if (error) {
		const char *hint = thread_room_hint();

		memory_directory_close(&maker->directory);
		free(maker);
		return reason_set(reason, error, "cannot create the thread that allocates shared memory: %s: %s",
				  strerror(-error), hint);
	}
	*ret_maker = maker;
	return 0;
}

void memory_stop(struct memory_maker *maker)
{
	struct small_paged *small;

	if (!maker || !work_queue_stop(maker->queue, UINT32_MAX))
		return;
	while ((small = LIST_FIRST(&maker->small_paged)))
		collapse_forget(maker, small->base, small->bytes);
	memory_directory_close(&maker->directory);
	free(maker);
}

void memory_make(struct memory_maker *maker, struct segment_order *order)
{
	order->work = (struct work){.run = order_run, .done = order_done, .drop = order_drop};
	work_queue_submit(maker->queue, &order->work);
}

bool memory_pass(struct memory_maker *maker, enum segment_job_kind kind, const struct memory *memory)
{
	struct segment_job *job = malloc(sizeof *job);

	if (!job)
		return false;
	*job = (struct segment_job){.work.run = segment_job_run, .kind = kind, .memory = *memory};
	work_queue_submit(maker->queue, &job->work);
	return true;
}

bool memory_progress(struct memory_maker *maker, uint64_t *ret_done_bytes, uint64_t *ret_total_bytes)
{
	*ret_total_bytes = maker->order_bytes;
	*ret_done_bytes = maker->allocator.done_bytes;
	return *ret_total_bytes > 0;
}

void memory_hollow(struct memory_maker *maker, const struct memory *memory)
{
	/* If there is no memory for the order, the hole stays allocated, although nobody uses it. */
	(void)memory_pass(maker, SEGMENT_JOB_HOLLOW, memory);
}

bool memory_has_holes(const struct memory_maker *maker)
{
	return maker->directory.fd < 0 || maker->directory.is_memory;
}

void memory_drop(struct memory_maker *maker, struct memory *memory)
{
	if (memory_pass(maker, maker->leaves ? SEGMENT_JOB_CLOSE : SEGMENT_JOB_DROP, memory))
		*memory = (struct memory){ .fd = -1, .fd_read_only = -1 };
	else if (maker->leaves)
		memory_segment_close(memory);
	else
		segment_give_back(maker, memory);
}

int memory_hold(const struct memory *memory, struct memory *ret_held)
{
	void *base = mmap(NULL, memory->bytes, PROT_READ, MAP_SHARED, memory->fd_read_only, 0);

	if (base == MAP_FAILED)
		return -errno;
	*ret_held = (struct memory){ .base = base, .bytes = memory->bytes, .fd = -1, .fd_read_only = -1 };
	return 0;
}

void memory_release(struct memory_maker *maker, struct memory *held)
{
	if (memory_pass(maker, SEGMENT_JOB_CLOSE, held))
		*held = (struct memory){ .fd = -1, .fd_read_only = -1 };
	else
		memory_segment_close(held);
}

void memory_leave(struct memory_maker *maker)
{
	maker->leaves = true;
}

void memory_poll(struct memory_maker *maker, void (*made)(void *context, struct segment_order *order), void *context)
{
	work_queue_poll(maker->queue, &(struct receiver){made, context});
}
