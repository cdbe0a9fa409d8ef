/*
 * Opens the files of a run that a copy takes: its newest checkpoint, marked ones, its best versions and its snapshots.
 * Once they are open, a daemon that goes on training may delete any of them.
 */
#pragma once

#include "client/files/input_file.h"
#include "proto/format/generation.h"

#include <jansson.h>

/* A checkpoint, or a snapshot. */
struct copy_item {
	char *path;       /* owned; the checkpoint's directory, or the snapshot's file */
	json_t *manifest; /* owned; NULL for a snapshot */
	bool is_marked;
	/* Of a snapshot it has only the one file's profile. */
	struct generation_summary summary;
	bool is_version;                            /* It is kept for its score, as MODEL@STEP. */
	struct input_file files[PROFILE_COUNT_MAX]; /* owned; the first open_count of the summary's files */
	uint32_t open_count;
};

struct copy_source {
	struct copy_item *items; /* owned; the newest checkpoint comes first */
	uint64_t count, capacity;
	uint64_t bytes;
};

/* Returns 0, STATUS_EMANIFEST for a sharded run, or an error of stored_run_open. copy_source_close must follow. */
int copy_source_open(struct copy_source *source, const char *directory, const char *model, struct reason *reason);
void copy_source_close(struct copy_source *source);
