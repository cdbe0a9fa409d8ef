/*
 * A shard is one node's version of a model. This file decides which shards belong together, whether they come from
 * daemons or from state directories. Pure.
 *
 * The run's id and the step are not enough for that, because two launches of a job may continue the same checkpoint.
 */
#pragma once

#include "client/files/json_slice.h"
#include "client/files/warnings.h"
#include "proto/format/safetensors.h"
#include "proto/util/lineage.h"

/* The tensor whose average shows which steps went into a shard (PROTOCOL.md). It is not part of the model. */
#define SHARD_STEPS_TENSOR "emad.steps"

/* The attribute emad.nodes, and related metadata. A model without the attribute is shard 0 of 1. */
struct shard_mark {
	uint64_t run;    /* a hash of the id; 0: there is none */
	uint64_t launch; /* likewise; earlier releases recorded none */
	uint32_t node, node_count;
	uint32_t index, count; /* among the distinct shards: replicas, as with HSDP, have the same index */
	bool has_launch;
	bool is_copy;          /* it is a DDP node's NAME+rankN */
	bool is_restored;      /* a resume has restored this version, so an earlier launch has computed it */
	bool is_unfinished;    /* a resume is still moving it to another layout */
	uint64_t partial_step; /* the last step at which a guard has skipped some tensors; 0: none */
};

struct shard {
	const char *name; /* borrowed; of its file or daemon, for messages */
	struct shard_mark mark;
	const struct safetensors *contents; /* borrowed; not needed by shards_choose */
};

/* Reads bytes of the shard with that index. offset counts from the end of its header. */
typedef int shard_reader(void *context, uint32_t index, uint64_t offset, void *bytes, size_t byte_count,
			 struct reason *reason);

/* STATUS_ECORRUPT: the attribute's numbers contradict each other. */
int shard_init(struct shard *shard, const char *name, const struct safetensors *contents, struct reason *reason);

/* Reads the lineage that a job on several nodes has given to a version. Returns false if the version has none. */
bool shard_lineage(const struct safetensors *contents, struct lineage *ret_lineage);
bool shard_lineage_parse(struct json_slice attributes, struct lineage *ret_lineage);

/* Whether two shards of one step are parts of one version. */
bool shard_marks_match(const struct shard_mark *one, const struct shard_mark *other);

/* Explains why two shards do not match, and returns STATUS_EMANIFEST. */
int shards_mismatch(const struct shard *one, const struct shard *other, struct reason *reason);

/*
 * Among shards of one step, chooses those that make a whole model with `anchor`, which is one of them. `chosen` has
 * room for `count` indices, and gets anchor->mark.count. STATUS_ENOVERSION: a shard is missing. STATUS_EMANIFEST: its
 * node has one of another launch instead.
 */
int shards_choose(const struct shard *shards, uint32_t count, const struct shard *anchor, uint32_t *chosen,
		  struct reason *reason);

/* Warns of what makes the joined shards differ from a run on one daemon, or cannot be checked. */
int shards_warn(const struct shard *shards, uint32_t count, shard_reader *read, void *context,
		struct warnings *warnings, struct reason *reason);
