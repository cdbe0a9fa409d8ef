/*
 * Chunks: moving many bytes to or from a daemon that no memory is shared with, several requests at a time.
 *
 * Each chunk is a request of its own over a connection of its own, so that the way there and back of one is filled with
 * the others; each may be sent again. The calling thread does its share, and helpers that live as long as the call do
 * the rest.
 */
#pragma once

#include <stdint.h>

#include "client/connection/client.h"
#include "proto/wire/limits.h"

struct chunks {
	struct emad_client *client; /* borrowed, like context */
	void *context;              /* for move */
	uint64_t begin, end;        /* numbers of chunks */
	uint64_t bytes;             /* of all from the first on, for the client's progress function */
	int64_t deadline_ms;
	bool patient; /* each chunk has the client's timeout, and deadline_ms does not count */
	/* Moves one chunk; called by several threads at once. */
	int (*move)(const struct chunks *chunks, uint64_t index, int64_t deadline_ms, struct reason *reason);
};

/* How many chunks so many bytes are. */
static inline uint64_t chunks_count(uint64_t bytes)
{
	return bytes / CHUNK_BYTES_MAX + (bytes % CHUNK_BYTES_MAX != 0);
}

/* Moves the chunks begin to end-1. After a failure no other chunk is begun, and the call returns when none is under way. */
int chunks_move(const struct chunks *chunks, struct reason *reason);
