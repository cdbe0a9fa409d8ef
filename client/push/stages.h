/*
 * The stages of a rank: memory that the trainer fills with snapshots, and from which the daemon averages them.
 *
 *      free --take--> taken --the daemon answers a push--> free, as soon as the daemon has read it
 *                       |                                    ^
 *                       +--no answer--> told ----------------+ a later push is answered
 *
 * What the trainer does with a stage is noted here. What the daemon does with it stands in the shared memory itself.
 *
 * One thread at a time pushes, and only that thread replaces the memory. Meanwhile another thread may map it, take stages and
 * give them back.
 */
#pragma once

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/frozen.h"
#include "proto/tensor/manifest.h"
#include "proto/wire/layout.h"
#include "proto/wire/status.h"

/* The mapped stage segment of a rank; where no memory is shared with the daemon, memory of the trainer's own. */
struct stage_map {
	uint8_t *bytes; /* NULL when there is none */
	uint64_t segment_bytes;
	uint32_t stage_count;
	uint64_t stage_stride;
	bool is_shared;   /* with the daemon, which mirrors the stages' states in it */
	uint64_t segment; /* if the memory is shared: the identity of the segment */
};

enum stage_use {
	STAGE_UNUSED, /* the trainer does not use it, but the daemon may still be reading it */
	STAGE_TAKEN,  /* the trainer is filling it, or has filled it */
	STAGE_TOLD,   /* the push was not answered and may still arrive: nothing must be written there */
};

enum { STAGE_NONE = STAGE_COUNT_MAX };

struct stages {
	pthread_mutex_t lock;
	/* Guarded by lock, but the thread that pushes reads the map without it. */
	struct stage_map map;
	uint64_t number; /* counts the memory: higher by one when other memory takes its place */
	enum stage_use uses[STAGE_COUNT_MAX];
	uint32_t newest; /* holds the snapshot that was pushed last; STAGE_NONE: something else was written there since */
};

/* Maps the segment. Everything in it is checked before the first byte is written. STATUS_ECORRUPT, -errno. */
int stage_map_init(struct stage_map *map, int fd, const struct manifest *manifest, struct reason *reason);

/* Maps the same memory a second time. Returns MAP_FAILED and sets errno, as mmap does. */
void *stage_map_duplicate(const struct stage_map *map);

/* The memory of a stage. */
uint8_t *stage_map_stage(const struct stage_map *map, uint32_t stage);

/* Notes that a stage does not hold the frozen weights (proto/wire/frozen.h), because something else is written there. */
void stage_map_thaw(const struct stage_map *map, uint32_t stage);

/*
 * The stage_header's `dropped`. 0 if the memory is not shared: a trainer learns of new profiles only when it has
 * filled its stage, so it copies dropped pieces there, and just does not send them.
 */
uint32_t stage_map_dropped(const struct stage_map *map);

/* The same in any thread. 0 if the memory of that number has been replaced. */
uint32_t stages_dropped(struct stages *stages, uint64_t number);

/*
 * Replaces the note of a stage in any thread, and returns the checksum that it had. NULL thaws the stage. Does nothing if
 * the memory of that number has been replaced.
 */
uint64_t stages_note(struct stages *stages, uint64_t number, uint32_t stage, const struct frozen_note *note);

void stages_init(struct stages *stages);
void stages_finish(struct stages *stages);

/* Whether the memory of that number is still the present one. */
bool stages_are_of(struct stages *stages, uint64_t number);

/* Takes a free stage of the memory of that number. False: none is free, or the memory has been replaced. */
bool stages_take(struct stages *stages, uint64_t number, uint32_t *ret_stage);

/* Takes the stage that the daemon offers. False: the trainer uses it. */
bool stages_take_offered(struct stages *stages, uint32_t stage);

/* Whether a stage could be taken; whether any is taken; whether that stage was taken, be it of memory that has been replaced. */
bool stages_have_free(struct stages *stages);
bool stages_are_taken(struct stages *stages);
bool stages_took(struct stages *stages, uint64_t number, uint32_t stage);

/* Notes another use of a stage. Does nothing if its memory, that of the number, has been replaced. */
void stages_use(struct stages *stages, uint64_t number, uint32_t stage, enum stage_use use);

/* Takes note that the daemon has answered a push or reserved a stage: it accepts none of the earlier pushes that had no answer. */
void stages_answered(struct stages *stages);

/* Notes which stage has the newest snapshot. STAGE_NONE: nobody needs that snapshot any more. */
void stages_mark(struct stages *stages, uint32_t stage);

/* Takes the stage that holds the newest snapshot. False: something else was written there since. */
bool stages_take_newest(struct stages *stages, uint32_t *ret_stage);

/*
 * Replaces the map. If the new one is other memory, the newest snapshot, of so many bytes, is copied to one of its stages, and
 * all others are free.
 */
void stages_replace(struct stages *stages, const struct stage_map *map, uint64_t stage_bytes);
