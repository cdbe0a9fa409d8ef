/*
 * Listings: which files there are of one model, newest first, and which directories of all models. A listing of one model has a limit;
 * files beyond it are only counted.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/catalog/stored.h"
#include "proto/format/generation.h"
#include "proto/wire/limits.h"

enum {
	LISTING_GENERATION_COUNT_MAX = 256,
	LISTING_SNAPSHOT_COUNT_MAX = 4096, /* of all profiles together */
	LISTING_REASON_BYTES = 240,
	LISTED_NAME_BYTES = GENERATION_DIRECTORY_BYTES + 32,
};

struct listed_generation {
	struct generation_name name;
	uint64_t updates;   /* 0 where the manifest cannot be read */
	uint64_t wall_us;   /* when its manifest was written; 0: not known */
	uint64_t bytes;     /* of its files */
	uint64_t aside_s;   /* when it was set aside, seconds since 1970; 0: it was not */
	bool keeps;         /* it bears the mark of those that stay */
	bool whole;         /* its manifest is right, and its files have the sizes that it says */
	char reason[LISTING_REASON_BYTES]; /* why it is not, or was set aside */
};

/* An average of one profile, see archive.h. */
struct listed_snapshot {
	uint32_t item; /* index of the order's item */
	uint64_t step;
	uint64_t wall_us;
	uint64_t bytes;
};

/* A directory below "checkpoints": a model's own, or one that was set aside. */
struct listed_directory {
	char name[LISTED_NAME_BYTES];
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t aside_s;    /* when it was set aside, seconds since 1970; 0: it was not */
	uint64_t bytes;      /* of all files in it, and, of a model's own, of the averages that were archived */
	uint64_t kept_bytes; /* of those of them that somebody has marked as staying */
	uint64_t changed_us; /* when its average was updated last, or it was set aside; as far as files say where that is not known */
	bool is_known;       /* a checkpoint in it can be read, so that `stored` says what it is */
	struct stored_model stored;
};

struct listing {
	uint32_t generation_count, snapshot_count;
	uint64_t generations_left_out, snapshots_left_out;
	struct listed_generation generations[LISTING_GENERATION_COUNT_MAX];
	struct listed_snapshot snapshots[LISTING_SNAPSHOT_COUNT_MAX];
};
