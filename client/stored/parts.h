/*
 * The files of a sum, and what their metadata say about them.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

#include "client/join/joined_files.h"
#include "proto/wire/status.h"

struct part {
	char *path;     /* owned, like all strings here */
	char *model;    /* NULL where the file does not say, likewise the next two */
	char *profile;
	char *schedule;
	char *updates;
	bool is_shard;             /* the file has only one node's part of the model */
	struct shard_files shards; /* owned; the files of all nodes, of which `path` is the first; else empty */
	bool has_step;
	uint64_t step;
	uint64_t break_step; /* posthoc_history_break */
	double exponent; /* of its average, once it is known */
	double weight;
	uint32_t given; /* its place among those that were named, for merging */
	bool is_merged; /* it is the mean of several checkpoints */
	struct timespec modified; /* for merging */
};

struct parts {
	uint32_t count, capacity;
	struct part *items; /* owned */
	struct warnings warnings; /* about how they were chosen */
};

/* Adds a safetensors file. STATUS_ECORRUPT, STATUS_ELIMIT, -ENOMEM, -errno. reason is needed here and below. */
int parts_add(struct parts *parts, const char *path, struct reason *reason);

/*
 * Adds the files named *.safetensors in a directory and in those directly below it. It passes over hidden names, directories that
 * the daemon has moved aside (PROFILE.old-TIME), and what is removed meanwhile.
 */
int parts_add_directory(struct parts *parts, const char *path, struct reason *reason);

/* Whether a directory of snapshots is one that the daemon has moved aside. */
bool parts_is_aside(const char *name);

/* Removes the parts that is_kept does not want, from index `from` on. */
void parts_filter(struct parts *parts, uint32_t from, bool (*is_kept)(const struct part *part, const void *context),
                  const void *context);

void parts_finish(struct parts *parts);
