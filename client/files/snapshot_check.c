/*
 * See snapshot_check.h.
 */
#include "client/files/snapshot_check.h"

#include "client/files/input_file.h"
#include "proto/format/image.h"
#include "proto/wire/layout.h"

#include <errno.h>
#include <stdlib.h>

enum { CHUNK_BYTES = 1 << 20 };

/* buffer: has room for the header, and for a chunk. */
static int file_compare(struct input_file *file, uint64_t data_offset, uint8_t *buffer, struct reason *reason)
{
	int code = input_file_read(file, 0, buffer, data_offset, reason);
	uint64_t expected = 0;
	const uint64_t covered = code ? 0 : image_checksum_find(buffer, data_offset, &expected);
	struct layout_sum *sum = covered > 0 ? layout_sum_begin() : NULL;

	if (!sum)
		return covered > 0 ? -ENOMEM : code;
	layout_sum_add(sum, buffer, covered);
	for (uint64_t at = data_offset; !code && at < file->file_bytes; at += CHUNK_BYTES) {
		const size_t bytes = file->file_bytes - at < CHUNK_BYTES ? file->file_bytes - at : CHUNK_BYTES;

		code = input_file_read(file, at, buffer, bytes, reason);
		layout_sum_add(sum, buffer, code ? 0 : bytes);
	}
	if (layout_sum_end(sum) == expected || code)
		return code;
	return reason_set(reason, STATUS_ECORRUPT,
			  "%s: the snapshot is damaged: its checksum is not the one that it was saved with. Restore "
			  "the file from a backup, or delete it",
			  input_file_name(file->path));
}

int snapshot_check(const char *path, struct reason *reason)
{
	struct safetensors *contents = NULL;
	struct input_file file;
	int code = input_file_begin_reading(path, &file, &contents, reason);
	uint8_t *buffer = code ? NULL : malloc(contents->data_offset + CHUNK_BYTES);

	if (!code)
		code = buffer ? file_compare(&file, contents->data_offset, buffer, reason) : -ENOMEM;
	free(buffer);
	safetensors_destroy(contents);
	input_file_close(&file);
	return code;
}
