/*
 * What emad_push_begin keeps for the library's thread: the caller's pointers, and copies of the model's buffers (running means,
 * counters). Forward passes change the buffers while the weights, which are much more, are still being copied.
 *
 * Used by one thread at a time.
 */
#pragma once

#include <stdint.h>

#include "proto/tensor/manifest.h"

struct given_buffer {
	uint32_t piece;
	uint64_t offset, bytes; /* of its copy in memory */
};

struct given {
	uint32_t piece_count;
	const void **data; /* owned; NULL until given_init */
	uint32_t buffer_count;
	struct given_buffer *buffers; /* owned */
	uint8_t *memory;              /* owned; holds the copies */
};

/* -ENOMEM; call given_finish then, too. */
int given_init(struct given *given, const struct manifest *manifest);
void given_finish(struct given *given);

/* Keeps the pointers, and copies the buffers. data[i]: the values of piece i. */
void given_take(struct given *given, const void *const *data);
