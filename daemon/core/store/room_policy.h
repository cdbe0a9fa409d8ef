/*
 * Whether a run may write on a disk that is nearly full, and which of its files go for that. room_decide alone says so,
 * and room.c carries it out. Pure. daemon/emad.8 has the same rules under DISK SPACE.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* In the order in which files go. */
enum room_class {
	ROOM_SPARE_VERSION,    /* a former best, or another version whose evaluation has ended */
	ROOM_SPARE_CHECKPOINT, /* a newer one is complete */
	ROOM_LISTED_BEST,      /* a former best that is still the best in the newest checkpoint's manifest */
	ROOM_OUTDATED_BEST,    /* a shard of the best that the write replaces; it goes if that needs its room */
	ROOM_REPLACED_CHECKPOINT,
	ROOM_REPLACED_BEST, /* the checkpoint that follows the write finds it as ROOM_LISTED_BEST */
	ROOM_RESULT,
};

enum room_fate { ROOM_STAYS, ROOM_GOES_BEFORE, ROOM_GOES_AFTER };

/* A checkpoint or a scored version of the run. */
struct room_file {
	const void *key; /* the caller's */
	enum room_class class;
	uint64_t step, version, bytes;
	enum room_fate fate; /* result */
};

struct room_write {
	uint64_t bytes, free_bytes, reserve_bytes;
	bool only_has_to_fit; /* even if it replaces none of the files */
	bool is_asked_best;   /* a client waits for it, so it needs only room for a checkpoint that lists it */
	bool has_yielded;     /* it was abandoned because another program is filling the disk */
};

/* Returns whether to write. Sorts the files into the order in which they would go, and sets the fate of each. */
bool room_decide(const struct room_write *write, struct room_file *files, size_t count);
