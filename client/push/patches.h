/*
 * The parts of a snapshot that a daemon on another host needs, if it has the frozen weights or drops some tensors.
 *
 * They travel as if they lay one behind the other, in patches of CHUNK_BYTES_MAX: see `patch` in PROTOCOL.md.
 */
#pragma once

#include "client/push/frozen.h"

struct patches {
	struct frozen_note note; /* for the daemon's stage */
	bool keeps;              /* the frozen pieces are left out, because that stage has them */
	struct patch_range {
		uint64_t begin, end; /* in the stage; multiples of PATCH_ALIGNMENT, so `end` may lie behind it */
	} * ranges;                  /* owned */
	uint32_t range_count;
	uint64_t bytes; /* of all ranges */
};

/* Lists the ranges, after `note` and `keeps` are set. `pieces` says which ones are dropped. -ENOMEM. */
int patches_list(struct patches *patches, const struct manifest *manifest, const struct frozen *pieces);

/* Returns the body of the patch at that offset, which the caller frees, or NULL if there is no memory. */
uint8_t *patches_body(const struct patches *patches, const struct manifest *manifest, enum dtype wire,
		      const uint8_t *stage, uint64_t offset, size_t *ret_bytes);
