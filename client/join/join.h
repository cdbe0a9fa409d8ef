/*
 * Presents the shards of a model as one safetensors file, without storing that file. Reading a range of it takes no
 * more extra memory than the range's size. This module does no I/O: the caller supplies a function that reads the
 * shards.
 *
 * join.c plans where each byte comes from, join_header.c writes the header, and join_read.c follows the plan.
 */
#pragma once

#include "client/join/shard.h"

struct join;

/*
 * Plans the join of the shards of one version. Where shards overlap, the earlier one is used. *ret_contents describes
 * the joined file, with the first shard's metadata, and the caller destroys it.
 *
 * Returns 0, or STATUS_EMANIFEST if the shards disagree about a tensor or lack a part of it. It can also fail with
 * STATUS_ECORRUPT, STATUS_ELIMIT or -ENOMEM.
 */
int join_create(const struct shard *shards, uint32_t shard_count, struct join **ret_join,
		struct safetensors **ret_contents, struct reason *reason);
/* Drops a reference to the plan, and frees it with the last one. `join` may be NULL. */
void join_destroy(struct join *join);

/* Replaces *join by a reference to `other` if they are equal, so that many snapshots of one layout need one plan. */
void join_share(struct join **join, struct join *other);

/*
 * Reads a range of the joined file by calling `read` for the shards that have a part of it. `offset` counts from the
 * end of the header. Returns 0, the error of `read`, or -ENOMEM.
 */
int join_read(const struct join *join, uint64_t offset, void *bytes, size_t byte_count, shard_reader *read,
	      void *context, struct reason *reason);
