/*
 * Joins shards: presents them as one safetensors file that is never stored. Any range of that file can be read, with
 * no more memory than the range has. Pure: the caller reads the shards.
 *
 * join.c plans where each byte comes from, join_header.c writes the header, and join_read.c follows the plan.
 */
#pragma once

#include "client/join/shard.h"

struct join;

/*
 * Plans the join of shards that belong together. Where they overlap, the earlier one counts. *ret_contents describes
 * the joined file, and belongs to the caller. Its metadata are those of the first shard.
 * STATUS_EMANIFEST: the shards disagree about a tensor, or lack a part of it. STATUS_ECORRUPT, STATUS_ELIMIT, -ENOMEM.
 */
int join_create(const struct shard *shards, uint32_t shard_count, struct join **ret_join,
		struct safetensors **ret_contents, struct reason *reason);
void join_destroy(struct join *join);

/* Replaces *join by a reference to `other` if they are equal, so that many snapshots of one layout need one plan. */
void join_share(struct join **join, struct join *other);

/* Reads bytes of the joined tensors. offset counts from the end of the header. */
int join_read(const struct join *join, uint64_t offset, void *bytes, size_t byte_count, shard_reader *read,
	      void *context, struct reason *reason);
