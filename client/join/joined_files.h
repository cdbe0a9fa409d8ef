/*
 * Reads the files of several nodes as one safetensors file (join.h).
 */
#pragma once

#include "client/join/shard.h"

struct shard_file {
	char *path; /* owned */
	bool has_checksum;
	uint64_t checksum; /* the whole file's checksum, from manifest.json */
};

/* Lists the files of one version, in the order of their shards. */
struct shard_files {
	struct shard_file *items; /* owned */
	uint32_t count;
};

void shard_files_finish(struct shard_files *files);

struct joined_files;

/*
 * Opens the files and plans their join. `files` must outlive *ret_joined, and the caller destroys *ret_contents.
 * `is_kept` is passed to input_file_open. `warnings` gets those of shards_warn, and may be NULL. Returns 0, or an error
 * of input_file_header or join_create.
 */
int joined_files_open(const struct shard_files *files, bool is_kept, struct warnings *warnings,
		      struct joined_files **ret_joined, struct safetensors **ret_contents, struct reason *reason);
void joined_files_close(struct joined_files *joined);

/* Saves memory by letting `joined` use the plan of `other`, if the two plans are equal. */
void joined_files_share(struct joined_files *joined, const struct joined_files *other);

/*
 * Reads a range of the joined file; `offset` counts from the end of its header. Returns 0 or an error, which is
 * STATUS_EREVOKED if another node has deleted a file.
 */
int joined_files_read(struct joined_files *joined, uint64_t offset, void *bytes, size_t byte_count,
		      struct reason *reason);

/*
 * Verifies the files' checksums. They are computed during reads, so this reads only the remaining bytes. Returns
 * STATUS_ECORRUPT if a file is damaged; the caller must then discard all that it has read.
 */
int joined_files_verify(struct joined_files *joined, struct reason *reason);
