/*
 * Reads shard files for a join, and computes their checksums in the same pass. See joined_files.h.
 */
#include "client/join/joined_files.h"

#include "client/files/input_file.h"
#include "client/join/join.h"
#include "proto/wire/layout.h"

#include <errno.h>
#include <stdlib.h>

enum { SKIP_BYTES = 256 * 1024 };

struct source {
	struct input_file file;
	uint64_t data_offset;
	/* The source owns this checksum of its first `summed_bytes`. It is NULL if nothing is left to verify. */
	struct layout_sum *sum;
	uint64_t summed_bytes;
};

struct joined_files {
	const struct shard_files *files; /* borrowed */
	struct join *join;               /* owned */
	uint32_t open_count;
	struct source sources[];
};

void shard_files_finish(struct shard_files *files)
{
	for (uint32_t i = 0; i < files->count; i++)
		free(files->items[i].path);
	free(files->items);
	*files = (struct shard_files){.items = NULL};
}

/* Reads the bytes before `end` that the join has skipped, because the checksum needs every byte in order. */
static int sum_advance(struct source *source, uint64_t end, struct reason *reason)
{
	uint8_t *bytes;
	int code = 0;

	if (source->summed_bytes >= end)
		return 0;
	bytes = malloc(SKIP_BYTES);
	if (!bytes)
		return -ENOMEM;
	while (source->summed_bytes < end && code == 0) {
		const size_t count = end - source->summed_bytes < SKIP_BYTES ? end - source->summed_bytes : SKIP_BYTES;

		code = input_file_read(&source->file, source->summed_bytes, bytes, count, reason);
		if (code == 0) {
			layout_sum_add(source->sum, bytes, count);
			source->summed_bytes += count;
		}
	}
	free(bytes);
	return code;
}

static int source_read(void *context, uint32_t index, uint64_t offset, void *bytes, size_t byte_count,
		       struct reason *reason)
{
	struct source *source = &((struct joined_files *)context)->sources[index];
	const uint64_t begin = source->data_offset + offset, end = begin + byte_count;
	int code = source->sum ? sum_advance(source, begin, reason) : 0;

	if (code == 0)
		code = input_file_read(&source->file, begin, bytes, byte_count, reason);
	if (code == 0 && source->sum && source->summed_bytes < end) {
		layout_sum_add(source->sum, (uint8_t *)bytes + (source->summed_bytes - begin),
			       end - source->summed_bytes);
		source->summed_bytes = end;
	}
	/* On NFS, even an open file becomes unreadable when another node deletes its checkpoint. */
	return code == -ESTALE ? STATUS_EREVOKED : code;
}

/* Opens the next file. The caller destroys *ret_contents, also after a failure. */
static int source_open(struct joined_files *joined, bool is_kept, struct safetensors **ret_contents,
		       struct reason *reason)
{
	const struct shard_file *file = &joined->files->items[joined->open_count];
	struct source *source = &joined->sources[joined->open_count];
	int code = input_file_open(file->path, is_kept, &source->file, reason);

	if (code)
		return code;
	joined->open_count++;
	code = input_file_header(&source->file, ret_contents, reason);
	if (code)
		return code;
	source->data_offset = (*ret_contents)->data_offset;
	source->sum = file->has_checksum ? layout_sum_begin() : NULL;
	return file->has_checksum && !source->sum ? -ENOMEM : 0;
}

int joined_files_open(const struct shard_files *files, bool is_kept, struct warnings *warnings,
		      struct joined_files **ret_joined, struct safetensors **ret_contents, struct reason *reason)
{
	struct joined_files *joined = calloc(1, sizeof(*joined) + files->count * sizeof(*joined->sources));
	struct safetensors **headers = calloc(files->count, sizeof(*headers));
	struct shard *shards = calloc(files->count, sizeof(*shards));
	int code = joined && headers && shards ? 0 : -ENOMEM;

	if (joined)
		joined->files = files;
	for (uint32_t i = 0; i < files->count && code == 0; i++) {
		const char *name = input_file_name(files->items[i].path);

		code = source_open(joined, is_kept, &headers[i], reason);
		if (code == 0)
			code = shard_init(&shards[i], name, headers[i], reason);
		if (code == 0 && !shard_marks_match(&shards->mark, &shards[i].mark))
			code = shards_mismatch(shards, &shards[i], reason);
	}
	if (code == 0)
		code = shards_warn(shards, files->count, source_read, joined, warnings, reason);
	if (code == 0)
		code = join_create(shards, files->count, &joined->join, ret_contents, reason);
	for (uint32_t i = 0; headers && i < files->count; i++)
		safetensors_destroy(headers[i]);
	free(headers);
	free(shards);
	if (code)
		joined_files_close(joined);
	else
		*ret_joined = joined;
	return code;
}

void joined_files_close(struct joined_files *joined)
{
	if (!joined)
		return;
	for (uint32_t i = 0; i < joined->open_count; i++) {
		input_file_close(&joined->sources[i].file);
		layout_sum_end(joined->sources[i].sum);
	}
	join_destroy(joined->join);
	free(joined);
}

void joined_files_share(struct joined_files *joined, const struct joined_files *other)
{
	join_share(&joined->join, other->join);
}

int joined_files_read(struct joined_files *joined, uint64_t offset, void *bytes, size_t byte_count,
		      struct reason *reason)
{
	return join_read(joined->join, offset, bytes, byte_count, source_read, joined, reason);
}

int joined_files_verify(struct joined_files *joined, struct reason *reason)
{
	for (uint32_t i = 0; i < joined->open_count; i++) {
		struct source *source = &joined->sources[i];
		uint64_t checksum;
		int code;

		if (!source->sum)
			continue;
		code = sum_advance(source, source->file.file_bytes, reason);
		if (code)
			return code;
		checksum = layout_sum_end(source->sum);
		source->sum = NULL;
		if (checksum != joined->files->items[i].checksum)
			return reason_set(reason, STATUS_ECORRUPT,
					  "%s is damaged: its checksum differs from that in manifest.json. To read "
					  "an earlier step instead, move this checkpoint out of the state directory",
					  input_file_name(source->file.path));
	}
	return 0;
}
