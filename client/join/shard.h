/*
 * Decides which shards belong together, whether they come from daemons or from state directories. It does no I/O.
 *
 * A shard is one node's part of a version. Its "mark" is the metadata that identifies its run, its node and its launch,
 * which is one start of the job. The run and the step alone are not enough, because two launches may resume from the
 * same checkpoint.
 */
#pragma once

#include "client/files/warnings.h"
#include "proto/format/json_member.h"
#include "proto/format/safetensors.h"
#include "proto/util/lineage.h"

/* The EMA of this tensor shows which steps a shard has averaged (PROTOCOL.md). It is not part of the model. */
#define SHARD_STEPS_TENSOR "emad.steps"

/* Holds the attribute emad.nodes and related metadata. A model without that attribute is shard 0 of 1. */
struct shard_mark {
	uint64_t run;    /* a hash of the run's id, or 0 if it has none */
	uint64_t launch; /* a hash of the launch's id, or 0 if it has none */
	uint32_t node, node_count;
	uint32_t index, count; /* These count distinct shards: replicas, as under HSDP, have the same index. */
	bool has_launch;
	bool is_copy;          /* This is a DDP node's copy of the EMA, NAME+rankN. */
	bool is_restored;      /* A resume has restored this version, which an earlier launch computed. */
	bool is_unfinished;    /* A resume is still resharding this version. */
	uint64_t partial_step; /* the last step at which a guard has skipped some tensors; 0: none */
};

struct shard {
	const char *name; /* borrowed; the name of the shard's file or daemon, for messages */
	struct shard_mark mark;
	const struct safetensors *contents; /* borrowed; not needed by shards_choose */
};

/* Reads bytes of shard number `index`; `offset` counts from the end of its header. Returns 0 or an error. */
typedef int shard_reader(void *context, uint32_t index, uint64_t offset, void *bytes, size_t byte_count,
			 struct reason *reason);

/* Initializes a shard, and reads its mark from `contents`. Returns 0, STATUS_ECORRUPT or -ENOMEM. */
int shard_init(struct shard *shard, const char *name, const struct safetensors *contents, struct reason *reason);

/*
 * Reads the lineage, which is the history of resumes, that a multi-node job has stored in a version. It is empty if the
 * version has none. Returns 0 or -ENOMEM.
 */
int shard_lineage(const struct safetensors *contents, struct lineage *ret_lineage);
/* Works like shard_lineage, but takes the version's attributes. */
void shard_lineage_get(const json_t *attributes, struct lineage *ret_lineage);

/* Returns whether two shards of one step are parts of one version. */
bool shard_marks_match(const struct shard_mark *one, const struct shard_mark *other);

/* Explains why two shards do not match, and returns STATUS_EMANIFEST. */
int shards_mismatch(const struct shard *one, const struct shard *other, struct reason *reason);

/*
 * Chooses the shards that form a whole model together with `anchor`. `shards` must all be of one step, and include the
 * anchor. Writes anchor->mark.count indices to `chosen`, which must have room for `count`.
 *
 * Returns 0, STATUS_ENOVERSION if a shard is missing, or STATUS_EMANIFEST if only another launch has that shard.
 */
int shards_choose(const struct shard *shards, uint32_t count, const struct shard *anchor, uint32_t *chosen,
		  struct reason *reason);

/*
 * Adds warnings if the joined EMA may differ from what one daemon would have computed, as when only some nodes have
 * skipped a step. Returns 0, or the error of `read`.
 */
int shards_warn(const struct shard *shards, uint32_t count, shard_reader *read, void *context,
		struct warnings *warnings, struct reason *reason);
