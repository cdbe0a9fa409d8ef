/*
 * Writes the tensors first, and at the end the header in front of them. See weights_file.h.
 */
#include "client/emactl/files/weights_file.h"

#include "proto/format/safetensors_write.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { NUMBER_BYTES_MAX = 21, ALIGNMENT = 64, PACKED_MORE = 2 };

static int file_errno(const struct weights_file *file, const char *what, struct reason *reason)
{
	const int error = errno;

	return reason_set(reason, -error, "cannot %s %s: %s", what, file->name, strerrordesc_np(error));
}

/*
 * The room that the header needs at most: offsets have the most digits when each tensor lies at the end. Packed tensors may be a
 * little larger than others.
 */
static uint64_t room_needed(const struct safetensors *like, struct safetensors_row *rows,
                            const struct safetensors_metadata *metadata, uint32_t metadata_count)
{
	const struct safetensors_header header = {
		.rows = rows, .row_count = like->entry_count, .metadata = metadata, .metadata_count = metadata_count};
	const uint64_t end = PACKED_MORE * like->file_bytes;
	uint64_t more = 0;

	for (uint32_t i = 0; i < like->entry_count; i++) {
		const struct safetensors_entry *entry = &like->entries[i];

		rows[i] = (struct safetensors_row){.name = entry->name, .dtype = safetensors_dtype_name(entry), .extents = entry->extents,
		                                   .dimension_count = entry->dimension_count, .begin = end, .end = end};
		/* A packed tensor has one dimension, a scalar none. */
		more += entry->dimension_count == 0 ? NUMBER_BYTES_MAX : 0;
		more += entry->dimension_count == 1 ? PACKED_MORE : 0;
	}
	return safetensors_header_need(&header) + more;
}

int weights_file_create(int folder, const char *name)
{
	return openat(folder, name, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0666);
}

int weights_file_begin(struct weights_file *file, int fd, const char *name, const struct safetensors *like,
                       const struct safetensors_metadata *metadata, uint32_t metadata_count, struct reason *reason)
{
	uint64_t room;

	*file = (struct weights_file){.name = name, .fd = fd};
	if (fd < 0)
		return file_errno(file, "create", reason);
	file->rows = calloc((size_t)like->entry_count + 1, sizeof(*file->rows));
	if (!file->rows)
		return -ENOMEM;
	room = room_needed(like, file->rows, metadata, metadata_count);
	file->room_bytes = (room + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
	return 0;
}

static int bytes_write(const struct weights_file *file, const void *bytes, size_t count, uint64_t offset,
                       struct reason *reason)
{
	const uint8_t *at = bytes;

	while (count > 0) {
		const ssize_t written = pwrite(file->fd, at, count, (off_t)offset);

		if (written < 0 && errno == EINTR)
			continue;
		if (written < 0)
			return file_errno(file, "write", reason);
		at += written;
		offset += (uint64_t)written;
		count -= (size_t)written;
	}
	return 0;
}

int weights_file_write(struct weights_file *file, const void *bytes, size_t byte_count, struct reason *reason)
{
	const int code = bytes_write(file, bytes, byte_count, file->room_bytes + file->end, reason);

	file->end += byte_count;
	return code;
}

void weights_file_tensor(struct weights_file *file, struct safetensors_row row)
{
	row.begin = file->begin;
	row.end = file->end;
	file->begin = file->end;
	file->rows[file->row_count++] = row;
}

void weights_file_forget(struct weights_file *file)
{
	file->end = file->begin;
}

int weights_file_end(struct weights_file *file, const struct safetensors_metadata *metadata, uint32_t metadata_count,
                     struct reason *reason)
{
	const struct safetensors_header contents = {
		.rows = file->rows, .row_count = file->row_count, .metadata = metadata, .metadata_count = metadata_count};
	const uint64_t need = safetensors_header_need(&contents);
	uint8_t *header;
	int code;

	if (need > file->room_bytes || file->room_bytes > SAFETENSORS_HEADER_BYTES_MAX)
		return reason_set(reason, STATUS_ELIMIT,
		                  "the safetensors header of %s is too large (%" PRIu64 " bytes), so the file cannot "
		                  "be written. Split the model into more files, with fewer tensors in each",
		                  file->name, need);
	code = safetensors_header_create(&contents, file->room_bytes, &header);
	if (code)
		return code;
	code = bytes_write(file, header, file->room_bytes, 0, reason);
	free(header);
	/* Cuts off a forgotten tensor at the end of the file. */
	if (!code && ftruncate(file->fd, (off_t)(file->room_bytes + file->begin)) < 0)
		code = file_errno(file, "write", reason);
	if (!code && fsync(file->fd) < 0)
		code = file_errno(file, "sync", reason);
	return code;
}

void weights_file_close(struct weights_file *file)
{
	if (file->fd >= 0)
		close(file->fd);
	free(file->rows);
	*file = (struct weights_file){.fd = -1};
}
