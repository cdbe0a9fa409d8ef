/*
 * Maps a rank's stages, and notes what they are used for. See stages.h.
 */
#include "client/push/stages.h"

#include "client/memory/copy.h"
#include "client/memory/prefault.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

/* ---- the map ----------------------------------------------------------------------------------------------------- */

static void stage_map_finish(struct stage_map *map)
{
	if (map->bytes)
		munmap(map->bytes, map->segment_bytes);
	*map = (struct stage_map){0};
}

uint8_t *stage_map_stage(const struct stage_map *map, uint32_t stage)
{
	return map->bytes + LAYOUT_PAGE_BYTES + stage * map->stage_stride;
}

/* Checks that the segment is what the registration needs, before the first byte is written. */
static int stage_map_check(struct stage_map *map, const struct manifest *manifest, struct reason *reason)
{
	const struct stage_header *header = (const struct stage_header *)map->bytes;
	uint64_t room = map->segment_bytes - LAYOUT_PAGE_BYTES;
	int code = segment_header_check(&header->segment, SEGMENT_STAGE, map->segment_bytes, reason);

	if (code)
		return code;
	map->segment = header->segment.segment;
	map->stage_count = header->stage_count;
	map->stage_stride = header->stage_stride;
	if (header->stage_bytes != manifest->stage_bytes)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "cannot send weights: the daemon's buffer has %" PRIu64 " bytes, but the tensors "
		                  "need %" PRIu64 ". Check that libemad matches the daemon",
		                  header->stage_bytes,
		                  manifest->stage_bytes);
	if (map->stage_count < 1 || map->stage_count > STAGE_COUNT_MAX || map->stage_stride < manifest->stage_bytes ||
	    map->stage_stride % LAYOUT_PAGE_BYTES || map->stage_stride > room / map->stage_count)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "cannot send weights: %u buffers of %" PRIu64 " bytes do not fit into the daemon's "
		                  "shared memory of %" PRIu64 " bytes. Check that libemad matches the daemon",
		                  map->stage_count, map->stage_stride, map->segment_bytes);
	return 0;
}

static uint32_t stage_map_state(const struct stage_map *map, uint32_t stage)
{
	const struct stage_header *header = (const struct stage_header *)map->bytes;

	/* Pairs with the daemon's release-store when it has read the stage, or made it. */
	return atomic_load_explicit(&header->state[stage], memory_order_acquire);
}

/* Has the kernel find the pages now, and not in the first training steps. An older kernel cannot, which is no failure. */
static void stages_touch(const struct stage_map *map, int advice)
{
	for (uint32_t i = 0; i < map->stage_count; i++)
		if (stage_map_state(map, i) != STAGE_UNMADE)
			madvise(stage_map_stage(map, i), map->stage_stride, advice);
}

void *stage_map_duplicate(const struct stage_map *map)
{
	const size_t bytes = map->segment_bytes;
	/* Only at an aligned place does the kernel map huge pages whole. */
	void *place = mmap(prefault_place(bytes), bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	struct stage_map second = *map;

	if (place == MAP_FAILED)
		return MAP_FAILED;
	/* To move 0 bytes of a shared mapping makes a second one: see mremap(2). */
	second.bytes = mremap(map->bytes, 0, bytes, MREMAP_MAYMOVE | MREMAP_FIXED, place);
	if (second.bytes == MAP_FAILED)
		munmap(place, bytes);
	/* Without huge pages, a read fault maps many pages at once, and writable. A write fault maps one. */
	else if (map->is_shared)
		stages_touch(&second, MADV_POPULATE_READ);
	return second.bytes;
}

int stage_map_init(struct stage_map *map, int fd, const struct manifest *manifest, struct reason *reason)
{
	struct stat facts;
	void *bytes;
	int code;

	if (fstat(fd, &facts) < 0)
		return reason_set(reason, -errno,
		                  "cannot access the shared memory for sending weights to the daemon: %s",
		                  strerrordesc_np(errno));
	if (facts.st_size < (off_t)LAYOUT_PAGE_BYTES)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the shared memory for sending weights is truncated: it has only %lld bytes. "
		                  "Restart the daemon",
		                  (long long)facts.st_size);
	bytes = mmap(prefault_place((size_t)facts.st_size), (size_t)facts.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	if (bytes == MAP_FAILED)
		return reason_set(reason, -errno,
		                  "cannot map %lld bytes of shared memory for sending weights to the daemon: %s. "
		                  "Check free memory and 'ulimit -v'", (long long)facts.st_size,
		                  strerrordesc_np(errno));
	*map = (struct stage_map){.bytes = bytes, .segment_bytes = (uint64_t)facts.st_size, .is_shared = true};
	code = stage_map_check(map, manifest, reason);
	if (code) {
		stage_map_finish(map);
		return code;
	}
	stages_touch(map, MADV_POPULATE_WRITE);
	return 0;
}

/* ---- what stages are used for ------------------------------------------------------------------------------------ */

void stage_map_thaw(const struct stage_map *map, uint32_t stage)
{
	*frozen_note_of(map->bytes, stage) = (struct frozen_note){0};
}

uint32_t stage_map_dropped(const struct stage_map *map)
{
	const struct stage_header *header = (const void *)map->bytes;

	return map->is_shared ? atomic_load_explicit(&header->dropped, memory_order_relaxed) : 0;
}

uint32_t stages_dropped(struct stages *stages, uint64_t number)
{
	uint32_t dropped;

	pthread_mutex_lock(&stages->lock);
	dropped = stages->number == number ? stage_map_dropped(&stages->map) : 0;
	pthread_mutex_unlock(&stages->lock);
	return dropped;
}

uint64_t stages_note(struct stages *stages, uint64_t number, uint32_t stage, const struct frozen_note *note)
{
	uint64_t before = 0;

	pthread_mutex_lock(&stages->lock);
	if (stages->number == number) {
		struct frozen_note *own = frozen_note_of(stages->map.bytes, stage);

		before = own->checksum;
		*own = note ? *note : (struct frozen_note){0};
	}
	pthread_mutex_unlock(&stages->lock);
	return before;
}

void stages_init(struct stages *stages)
{
	*stages = (struct stages){.newest = STAGE_NONE};
	pthread_mutex_init(&stages->lock, NULL);
}

void stages_finish(struct stages *stages)
{
	stage_map_finish(&stages->map);
	pthread_mutex_destroy(&stages->lock);
}

/* Whether a stage holds nothing that the trainer or the daemon still needs. */
static bool is_free(const struct stages *stages, uint32_t stage)
{
	return stages->uses[stage] == STAGE_UNUSED &&
	       (!stages->map.is_shared || stage_map_state(&stages->map, stage) == STAGE_FREE);
}

/* Under the lock: returns a stage that the trainer may take. STAGE_NONE: there is none. */
static uint32_t free_stage(const struct stages *stages)
{
	for (uint32_t i = 0; i < stages->map.stage_count; i++)
		if (is_free(stages, i))
			return i;
	return STAGE_NONE;
}

/* Under the lock: gives the stage to the trainer, which will write over its values. */
static void take(struct stages *stages, uint32_t stage)
{
	stages->uses[stage] = STAGE_TAKEN;
	if (stages->newest == stage)
		stages->newest = STAGE_NONE;
}

bool stages_are_of(struct stages *stages, uint64_t number)
{
	bool are_of;

	pthread_mutex_lock(&stages->lock);
	are_of = stages->number == number;
	pthread_mutex_unlock(&stages->lock);
	return are_of;
}

bool stages_take(struct stages *stages, uint64_t number, uint32_t *ret_stage)
{
	uint32_t stage;

	pthread_mutex_lock(&stages->lock);
	stage = stages->number == number ? free_stage(stages) : STAGE_NONE;
	if (stage != STAGE_NONE) {
		take(stages, stage);
		*ret_stage = stage;
	}
	pthread_mutex_unlock(&stages->lock);
	return stage != STAGE_NONE;
}

bool stages_take_offered(struct stages *stages, uint32_t stage)
{
	bool is_unused;

	pthread_mutex_lock(&stages->lock);
	is_unused = stages->uses[stage] == STAGE_UNUSED;
	if (is_unused)
		take(stages, stage);
	pthread_mutex_unlock(&stages->lock);
	return is_unused;
}

bool stages_have_free(struct stages *stages)
{
	bool has_free;

	pthread_mutex_lock(&stages->lock);
	has_free = free_stage(stages) != STAGE_NONE;
	pthread_mutex_unlock(&stages->lock);
	return has_free;
}

bool stages_are_taken(struct stages *stages)
{
	bool are_taken = false;

	pthread_mutex_lock(&stages->lock);
	for (uint32_t i = 0; i < stages->map.stage_count; i++)
		are_taken = are_taken || stages->uses[i] == STAGE_TAKEN;
	pthread_mutex_unlock(&stages->lock);
	return are_taken;
}

bool stages_took(struct stages *stages, uint64_t number, uint32_t stage)
{
	bool took;

	pthread_mutex_lock(&stages->lock);
	took = number < stages->number || (number == stages->number && stages->uses[stage] == STAGE_TAKEN);
	pthread_mutex_unlock(&stages->lock);
	return took;
}

void stages_use(struct stages *stages, uint64_t number, uint32_t stage, enum stage_use use)
{
	pthread_mutex_lock(&stages->lock);
	if (stages->number == number && stage != STAGE_NONE)
		stages->uses[stage] = use;
	pthread_mutex_unlock(&stages->lock);
}

void stages_answered(struct stages *stages)
{
	pthread_mutex_lock(&stages->lock);
	for (uint32_t i = 0; i < stages->map.stage_count; i++)
		if (stages->uses[i] == STAGE_TOLD)
			stages->uses[i] = STAGE_UNUSED;
	pthread_mutex_unlock(&stages->lock);
}

void stages_mark(struct stages *stages, uint32_t stage)
{
	pthread_mutex_lock(&stages->lock);
	stages->newest = stage;
	pthread_mutex_unlock(&stages->lock);
}

bool stages_take_newest(struct stages *stages, uint32_t *ret_stage)
{
	uint32_t stage;

	pthread_mutex_lock(&stages->lock);
	stage = stages->newest;
	if (stage != STAGE_NONE) {
		stages->uses[stage] = STAGE_TAKEN;
		*ret_stage = stage;
	}
	pthread_mutex_unlock(&stages->lock);
	return stage != STAGE_NONE;
}

/* ---- replacing the memory ---------------------------------------------------------------------------------------- */

/* Under the lock: copies the newest snapshot from the memory before to a free stage of the present one. */
static void newest_move(struct stages *stages, const struct stage_map *before, uint64_t stage_bytes)
{
	const uint32_t stage = stages->newest == STAGE_NONE ? STAGE_NONE : free_stage(stages);

	if (stage != STAGE_NONE) {
		copy_whole(stage_map_stage(&stages->map, stage), stage_map_stage(before, stages->newest), stage_bytes);
		*frozen_note_of(stages->map.bytes, stage) = *frozen_note_of(before->bytes, stages->newest);
		stages->uses[stage] = STAGE_TAKEN;
	}
	stages->newest = stage;
}

void stages_replace(struct stages *stages, const struct stage_map *map, uint64_t stage_bytes)
{
	struct stage_map before;

	pthread_mutex_lock(&stages->lock);
	before = stages->map;
	stages->map = *map;
	if (!before.bytes || (map->is_shared && map->segment != before.segment)) {
		stages->number++;
		memset(stages->uses, 0, sizeof(stages->uses));
		newest_move(stages, &before, stage_bytes);
	}
	if (map->bytes != before.bytes)
		stage_map_finish(&before);
	pthread_mutex_unlock(&stages->lock);
}
