/*
 * Reads the files of several nodes as one safetensors file (join.h).
 */
#pragma once

#include "client/join/shard.h"

struct shard_file {
	char *path; /* owned */
	bool has_checksum;
	uint64_t checksum; /* of the whole file, as its manifest has it */
};

/* The files of one version, in the order of their shards. */
struct shard_files {
	struct shard_file *items; /* owned */
	uint32_t count;
};

void shard_files_finish(struct shard_files *files);

struct joined_files;

/*
 * `files` is borrowed until the result is closed. is_kept: as for input_file_open. warnings: see shards_warn; may
 * be NULL. *ret_contents belongs to the caller. Fails as input_file_header and join_create do.
 */
int joined_files_open(const struct shard_files *files, bool is_kept, struct warnings *warnings,
		      struct joined_files **ret_joined, struct safetensors **ret_contents, struct reason *reason);
void joined_files_close(struct joined_files *joined);

/* As join_share. */
void joined_files_share(struct joined_files *joined, const struct joined_files *other);

/* offset counts from the end of the joined header. */
int joined_files_read(struct joined_files *joined, uint64_t offset, void *bytes, size_t byte_count,
		      struct reason *reason);

/*
 * Compares the checksums. They are computed while the files are read, so this reads only what is left.
 * STATUS_ECORRUPT: a file is damaged, and all that was read must be discarded.
 */
int joined_files_verify(struct joined_files *joined, struct reason *reason);
