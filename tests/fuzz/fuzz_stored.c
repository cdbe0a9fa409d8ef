/*
 * State directories: whatever manifests and headers they have, reading them does no harm. A report is JSON, and a
 * version that is accepted can be read from its beginning to its end.
 *
 * The input describes the files, with a NUL between two of them. Each begins with three characters: its node, its kind
 * (c: a checkpoint, k: a kept version, else a snapshot) and its step. Its header follows, and after a newline the
 * manifest without its end. The checksums are computed here, because a fuzzer would never get past them.
 */
#include "client/stored/stored_run.h"

#include "proto/format/json_read.h"
#include "proto/format/safetensors_write.h"
#include "proto/wire/layout.h"
#include "tests/fuzz/target.h"

#include <fcntl.h>
#include <ftw.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { NODE_COUNT = 4, STEP_COUNT = 4, FILE_COUNT_MAX = 16, DATA_BYTES_MAX = 4096 };

static void file_write(char *path, const void *bytes, size_t byte_count)
{
	int fd;

	for (char *slash = strchr(path + 1, '/'); slash; slash = strchr(slash + 1, '/')) {
		*slash = '\0';
		(void)mkdir(path, 0700);
		*slash = '/';
	}
	fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
	require(fd >= 0 && write(fd, bytes, byte_count) == (ssize_t)byte_count);
	close(fd);
}

/* Writes a header, and as many bytes as it describes. */
static struct generation_file weights_write(char *path, const char *header, size_t header_bytes)
{
	struct generation_file file = {.profile = "ema", .bytes = SAFETENSORS_SIZE_BYTES + header_bytes};
	uint8_t *bytes = calloc(1, file.bytes + DATA_BYTES_MAX);
	struct safetensors *contents;

	require(bytes != NULL);
	safetensors_write_size(bytes, header_bytes);
	memcpy(bytes + SAFETENSORS_SIZE_BYTES, header, header_bytes);
	if (safetensors_parse_any(bytes, file.bytes, SAFETENSORS_BYTES_UNKNOWN, &contents, NULL) == 0) {
		for (uint32_t i = 0; i < contents->entry_count; i++) {
			const uint64_t end = contents->entries[i].offset + contents->entries[i].bytes;

			if (end > file.bytes && end - contents->data_offset <= DATA_BYTES_MAX)
				file.bytes = end;
		}
		safetensors_destroy(contents);
	}
	file.checksum = layout_checksum(bytes, file.bytes);
	file_write(path, bytes, file.bytes);
	free(bytes);
	return file;
}

static void record_write(const char *root, const char *record)
{
	const int node = (uint8_t)record[0] % NODE_COUNT, step = (uint8_t)record[2] % STEP_COUNT;
	const char *header = record + 3, *newline = strchrnul(header, '\n');
	char directory[128], path[PATH_MAX], suffix[8] = "", *manifest;
	struct generation_file file;

	if (record[1] != 'c' && record[1] != 'k') {
		snprintf(path, sizeof(path), "%s/%d/snapshots/m/ema/%020d.safetensors", root, node, step);
		weights_write(path, header, (size_t)(newline - header));
		return;
	}
	if (record[1] == 'k')
		snprintf(suffix, sizeof(suffix), "@%d", step);
	snprintf(directory, sizeof(directory), "%d/checkpoints/m%s/%020d-%020d", node, suffix, step, step + 1);
	snprintf(path, sizeof(path), "%s/%s/ema.safetensors", root, directory);
	file = weights_write(path, header, (size_t)(newline - header));
	manifest = malloc(strlen(newline) + GENERATION_END_BYTES_MAX);
	require(manifest != NULL);
	memcpy(manifest, newline, strlen(newline) + 1);
	snprintf(path, sizeof(path), "%s/%s/manifest.json", root, directory);
	file_write(path, manifest, generation_text_end(manifest, strlen(manifest), &file, 1));
	free(manifest);
}

static void joined_require(const struct shard_files *files)
{
	struct warnings warnings = {""};
	struct safetensors *contents;
	struct joined_files *joined;
	struct reason reason = {""};
	uint8_t bytes[100];

	if (joined_files_open(files, true, &warnings, &joined, &contents, &reason) != 0)
		return;
	for (uint64_t at = contents->data_offset; at < contents->file_bytes; at += sizeof(bytes)) {
		const size_t count =
			contents->file_bytes - at < sizeof(bytes) ? contents->file_bytes - at : sizeof(bytes);

		/* All shards hold zeros, so any other byte was not read. */
		memset(bytes, 1, count);
		require(joined_files_read(joined, at - contents->data_offset, bytes, count, &reason) == 0);
		require(!memchr(bytes, 1, count));
	}
	(void)joined_files_verify(joined, &reason);
	safetensors_destroy(contents);
	joined_files_close(joined);
}

static void readers_run(const char *root)
{
	static const char *const MODELS[] = {"m", "m@1"};
	struct parts parts = {.items = NULL};
	struct reason reason = {""};
	char *json;

	for (size_t i = 0; i < sizeof(MODELS) / sizeof(*MODELS); i++) {
		const struct stored_request request = {.model = MODELS[i]};
		struct stored_version version;

		if (stored_version_find(root, &request, &version, &parts.warnings, &reason) != 0)
			continue;
		joined_require(&version.files);
		shard_files_finish(&version.files);
	}
	if (stored_report(root, "m", &json, &reason) == 0) {
		struct json_read reader = {json, json, json + strlen(json)};

		require(json_read_skip(&reader, NULL) == 0 && json_read_is_over(&reader));
		free(json);
	}
	if (stored_snapshots_add(&parts, root, "m", &reason) == 0)
		for (uint32_t i = 0; i < parts.count; i++)
			if (parts.items[i].shards.count > 0)
				joined_require(&parts.items[i].shards);
	parts_finish(&parts);
}

static int entry_remove(const char *path, const struct stat *status, int kind, struct FTW *walk)
{
	(void)status, (void)kind, (void)walk;
	return remove(path);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
	char root[] = "/dev/shm/emad-fuzz-XXXXXX", *text = calloc(1, size + 1);
	const char *record = text;

	require(text && mkdtemp(root));
	if (size > 0)
		memcpy(text, data, size);
	for (int i = 0; i < FILE_COUNT_MAX && record < text + size; i++, record += strlen(record) + 1)
		if (strlen(record) >= 3)
			record_write(root, record);
	readers_run(root);
	require(nftw(root, entry_remove, 8, FTW_DEPTH | FTW_PHYS) == 0);
	free(text);
	return 0;
}
