/*
 * Writes a file chunk by chunk. See write.h.
 */
#include "daemon/io/store/write.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/io/store/pace.h"
#include "daemon/io/store/room.h"
#include "proto/format/image.h"
#include "proto/wire/layout.h"

enum {
	CHUNK_BYTES = 4 * 1024 * 1024,      /* between two looks at whether to stop */
	DIRECT_UNIT_BYTES = 4096,           /* writes past the page cache begin and end at multiples of this */
	DIRECT_BYTES_MIN = 64 * 1024,
	BEHIND_BYTES_MAX = 8 * 1024 * 1024, /* at most twice as much waits in the page cache, not on its way to disk */
	OPEN_FLAGS = O_WRONLY | O_CREAT | O_EXCL | O_NOFOLLOW | O_CLOEXEC,
};

struct writer {
	const struct files_place *place;
	const struct files_content *content;
	struct layout_sum *sum; /* NULL: none is wanted */
	int fd;
	bool direct;     /* past the page cache */
	uint64_t base;   /* where the content begins in the file */
	uint64_t done;   /* written */
	uint64_t summed; /* in the checksum */
	uint64_t sent;   /* on its way to the disk */
};

/* ---- the page cache ---------------------------------------------------------------------------------------------- */

static bool may_be_direct(const struct files_place *place, const struct files_content *content)
{
	return place->calls->flags_set && content->byte_count >= DIRECT_BYTES_MIN &&
	       (uintptr_t)content->bytes % DIRECT_UNIT_BYTES == 0;
}

/* Goes on by way of the page cache: for the end of a file, or because the file system cannot do without. */
static int direct_end(struct writer *writer, struct reason *reason)
{
	if (writer->place->calls->flags_set(writer->fd, 0) != 0)
		return files_failed(writer->place, reason, "cannot write", writer->content->name);
	writer->direct = false;
	writer->sent = writer->done;
	return 0;
}

/*
 * Has the latest bytes sent to the disk, and waits for those before. So memory does not fill with bytes that are to be written, and the
 * fsync at the end is short. The kernel reports a disk's error once: if it does so here, the fsync says nothing of it.
 */
static int bytes_send(struct writer *writer, struct reason *reason)
{
	const struct files_calls *calls = writer->place->calls;
	const unsigned int all = SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER;
	off_t at = (off_t)(writer->base + writer->sent), bytes = (off_t)(writer->done - writer->sent);
	off_t before = at < BEHIND_BYTES_MAX ? at : BEHIND_BYTES_MAX;

	if (writer->direct || bytes < BEHIND_BYTES_MAX || !calls->sync_range)
		return 0;
	writer->sent = writer->done;
	if (calls->sync_range(writer->fd, at, bytes, SYNC_FILE_RANGE_WRITE) == 0 &&
	    (before == 0 || calls->sync_range(writer->fd, at - before, before, all) == 0))
		return 0;
	/* This file system cannot do it, and the fsync at the end writes everything. */
	if (errno == ENOSYS || errno == EINVAL || errno == ESPIPE || errno == EPERM)
		return 0;
	return files_failed(writer->place, reason, "cannot write", writer->content->name);
}

/* ---- bytes ------------------------------------------------------------------------------------------------------- */

static void sum_up(struct writer *writer, uint64_t end)
{
	if (writer->sum && end > writer->summed)
		layout_sum_add(writer->sum, writer->content->bytes + writer->summed, end - writer->summed);
	if (end > writer->summed)
		writer->summed = end;
}

static int chunk_write(struct writer *writer, struct reason *reason)
{
	const struct files_content *content = writer->content;
	const struct files_place *place = writer->place;
	uint64_t left = content->byte_count - writer->done;
	size_t bytes;
	ssize_t count;

	if (writer->direct && (left < DIRECT_UNIT_BYTES || writer->done % DIRECT_UNIT_BYTES != 0))
		return direct_end(writer, reason);
	if (writer->direct)
		left -= left % DIRECT_UNIT_BYTES;
	if (place->pause)
		place->pause(place->pause_context);
	bytes = files_pace_wait(place->pace, place->calls, left < CHUNK_BYTES ? left : CHUNK_BYTES);
	if (atomic_load_explicit(place->abandons, memory_order_relaxed))
		return reason_set(reason, STATUS_ESHUTDOWN, "the daemon stopped while '%s' was being written",
		                  content->name);
	if (place->is_cancelled && atomic_load_explicit(place->is_cancelled, memory_order_relaxed))
		return reason_set(reason, -ECANCELED, "the write of '%s' was cancelled", content->name);
	if (files_room_yields(place, writer->fd, reason))
		return -ENOSPC;
	sum_up(writer, writer->done + bytes);
	count = place->calls->write(writer->fd, content->bytes + writer->done, bytes);
	if (count < 0 && errno == EINTR)
		return 0;
	if (count < 0 && errno == EINVAL && writer->direct)
		return direct_end(writer, reason);
	if (count == 0)
		errno = EIO;
	if (count <= 0)
		return files_failed(place, reason, "cannot write", content->name);
	writer->done += (uint64_t)count;
	if (place->moved_bytes)
		atomic_fetch_add_explicit(place->moved_bytes, (uint64_t)count, memory_order_relaxed);
	return bytes_send(writer, reason);
}

static int bytes_write(struct writer *writer, struct reason *reason)
{
	int code = 0;

	if (writer->content->ret_checksum && !(writer->sum = layout_sum_begin()))
		return -ENOMEM;
	while (!code && writer->done < writer->content->byte_count)
		code = chunk_write(writer, reason);
	if (writer->sum && !code)
		*writer->content->ret_checksum = layout_sum_end(writer->sum);
	else
		(void)layout_sum_end(writer->sum);
	return code;
}

/* ---- the file ---------------------------------------------------------------------------------------------------- */

static int file_make(struct writer *writer, int directory, const char *name)
{
	const struct files_calls *calls = writer->place->calls;
	int fd = -1;

	writer->direct = may_be_direct(writer->place, writer->content);
	if (writer->direct)
		fd = calls->openat(directory, name, OPEN_FLAGS | O_DIRECT, 0600);
	if (fd >= 0 || (writer->direct && errno != EINVAL))
		return fd;
	/* Some file systems that know no O_DIRECT make the file before they say so. */
	if (writer->direct)
		(void)calls->unlinkat(directory, name, 0);
	writer->direct = false;
	return calls->openat(directory, name, OPEN_FLAGS, 0600);
}

void files_temporary_name(const struct files_place *place, const char *name, char ret_name[FILES_TEMPORARY_NAME_BYTES])
{
	if (place->holder)
		snprintf(ret_name, FILES_TEMPORARY_NAME_BYTES, ".%s.%.*s.tmp", name, FILES_HOLDER_DIGITS, place->holder);
	else
		snprintf(ret_name, FILES_TEMPORARY_NAME_BYTES, ".%s.tmp", name);
}

bool files_is_temporary_suffix(const char *suffix)
{
	if (suffix[0] == '.' && strspn(suffix + 1, "0123456789abcdef") == FILES_HOLDER_DIGITS)
		suffix += 1 + FILES_HOLDER_DIGITS;
	return strcmp(suffix, ".tmp") == 0;
}

/* Writes one content behind the other. All but the last are whole pages. */
static int contents_write(struct writer *writer, const struct files_content *contents, size_t count, struct reason *reason)
{
	int code = 0;

	for (size_t i = 0; !code && i < count; i++) {
		*writer = (struct writer){ .place = writer->place, .content = &contents[i], .fd = writer->fd,
			                   .direct = writer->direct, .base = writer->base + writer->done };
		code = bytes_write(writer, reason);
	}
	if (!code && files_synchronise(writer->place, writer->fd) != 0)
		code = files_failed(writer->place, reason, "cannot sync", contents->name);
	if (writer->place->calls->close(writer->fd) != 0 && !code)
		code = files_failed(writer->place, reason, "cannot close", contents->name);
	return code;
}

int files_file_write(const struct files_place *place, int directory, const char *name,
                     const struct files_content *content, struct reason *reason)
{
	struct writer writer = { .place = place, .content = content };

	writer.fd = file_make(&writer, directory, name);
	return writer.fd < 0 ? files_failed(place, reason, "cannot create", content->name) : contents_write(&writer, content, 1, reason);
}

int files_image_write(const struct files_place *place, int directory, const char *name,
                      const struct files_content *image, struct reason *reason)
{
	const uint64_t data_offset = image_data_offset(image->bytes);
	struct files_content parts[] = { *image, { image->name, image->bytes + data_offset, image->byte_count - data_offset, NULL } };
	uint8_t *header = image_header_with_checksum(image->bytes, image->byte_count, &parts[0].byte_count);
	struct writer writer = { .place = place, .content = image };
	int code;

	if (!header)
		return -ENOMEM;
	parts[0].bytes = header;
	writer.fd = file_make(&writer, directory, name);
	code = writer.fd < 0 ? files_failed(place, reason, "cannot create", image->name) : contents_write(&writer, parts, 2, reason);
	free(header);
	return code;
}
