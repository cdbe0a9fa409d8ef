/*
 * Keeps a bit for each chunk. See upload.h.
 */
#include "daemon/core/model/ranks/upload.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "proto/wire/limits.h"

int upload_check(uint64_t snapshot_bytes, uint64_t offset, uint64_t *ret_bytes, struct reason *reason)
{
	if (offset >= snapshot_bytes || offset % CHUNK_BYTES_MAX != 0)
		return reason_set(reason, STATUS_EARGUMENT, "no chunk begins at byte %" PRIu64 ": the push has %" PRIu64
		                  " bytes, and a chunk begins at each %d", offset, snapshot_bytes, CHUNK_BYTES_MAX);
	*ret_bytes = snapshot_bytes - offset < CHUNK_BYTES_MAX ? snapshot_bytes - offset : CHUNK_BYTES_MAX;
	return 0;
}

int upload_begin(struct upload *upload, uint64_t sequence, uint64_t snapshot_bytes)
{
	uint64_t chunk_count = snapshot_bytes / CHUNK_BYTES_MAX + (snapshot_bytes % CHUNK_BYTES_MAX != 0);
	size_t bytes = (size_t)(chunk_count / 8 + 1);
	uint8_t *chunks = upload->chunks;

	if (!chunks || upload->chunk_count != chunk_count)
		chunks = malloc(bytes);
	if (!chunks)
		return -ENOMEM;
	memset(chunks, 0, bytes);
	if (chunks != upload->chunks)
		free(upload->chunks);
	*upload = (struct upload){
		.sequence = sequence,
		.snapshot_bytes = snapshot_bytes,
		.chunk_count = chunk_count,
		.chunks = chunks,
	};
	return 0;
}

static bool is_there(const struct upload *upload, uint64_t chunk)
{
	return upload->chunks[chunk / 8] >> chunk % 8 & 1;
}

void upload_take(struct upload *upload, uint64_t offset)
{
	uint64_t chunk = offset / CHUNK_BYTES_MAX;

	upload->chunks[chunk / 8] |= (uint8_t)(1 << chunk % 8);
	while (upload->first_missing < upload->chunk_count && is_there(upload, upload->first_missing))
		upload->first_missing++;
}

uint64_t upload_missing(const struct upload *upload)
{
	return upload->first_missing == upload->chunk_count ? upload->snapshot_bytes
	                                                    : upload->first_missing * CHUNK_BYTES_MAX;
}

bool upload_whole(const struct upload *upload, uint64_t sequence, uint64_t snapshot_bytes)
{
	/* An empty snapshot has no chunks. */
	if (snapshot_bytes == 0)
		return true;
	return upload->sequence == sequence && upload_missing(upload) == snapshot_bytes;
}

void upload_finish(struct upload *upload)
{
	free(upload->chunks);
	*upload = (struct upload){ .sequence = 0 };
}
