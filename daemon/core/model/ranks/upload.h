/*
 * Uploads: which bytes of a snapshot have come by messages.
 *
 * A snapshot is cut into chunks of CHUNK_BYTES_MAX, the last one shorter; a chunk is there or not, however often it was
 * sent. A chunk names its snapshot by the sequence number of the push that will follow. A higher number begins a new snapshot; a lower
 * one comes over a connection that was thought dead.
 *
 * Pure.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

/* An upload of zeros has nothing, and expects nothing. */
struct upload {
	uint64_t sequence; /* 0: nothing has begun */
	uint64_t snapshot_bytes;
	uint64_t chunk_count;
	uint64_t first_missing; /* chunks before it are there */
	uint8_t *chunks;        /* owned; a bit a chunk */
};

/* How many bytes the chunk at that offset has. STATUS_EARGUMENT with a sentence: no chunk begins there. */
int upload_check(uint64_t snapshot_bytes, uint64_t offset, uint64_t *ret_bytes, struct reason *reason);

/* Begins the upload of a snapshot, and forgets the one before. -ENOMEM: nothing has changed. */
int upload_begin(struct upload *upload, uint64_t sequence, uint64_t snapshot_bytes);

/* Notes that the chunk at that offset has come. upload_check must have found it right. */
void upload_take(struct upload *upload, uint64_t offset);

/* The first byte that has not come; the size of the snapshot when all have. */
uint64_t upload_missing(const struct upload *upload);

/* Whether all of a snapshot has come. */
bool upload_whole(const struct upload *upload, uint64_t sequence, uint64_t snapshot_bytes);

void upload_finish(struct upload *upload);
