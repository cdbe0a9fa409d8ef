/*
 * Reads a file chunk by chunk. See read.h.
 */
#include "daemon/io/store/read.h"

#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/store/job.h"
#include "proto/format/generation.h"
#include "proto/format/image.h"
#include "proto/wire/layout.h"

const char FILES_MANIFEST[] = "manifest.json";

enum {
	CHUNK_BYTES = 4 * 1024 * 1024, /* between two looks at whether to stop */
	SUM_BYTES = 512 * 1024,        /* so many are still in the processor's cache when they are summed */
};

int files_file_open(const struct files_place *place, int directory, const char *name, uint64_t *ret_bytes, int *ret_fd,
                     struct reason *reason)
{
	int fd = place->calls->openat(directory, name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0), code;
	struct stat facts;

	if (fd < 0 && (errno == ENOENT || errno == ELOOP))
		return reason_set(reason, STATUS_ECORRUPT, "%s is %s", name, errno == ENOENT ? "missing" : "a link");
	if (fd < 0)
		return files_failed(place, reason, "cannot open", name);
	if (place->calls->fstat(fd, &facts) != 0)
		code = files_failed(place, reason, "cannot inspect", name);
	else
		code = S_ISREG(facts.st_mode) ? 0
		                              : reason_set(reason, STATUS_ECORRUPT, "%s is not a regular file", name);
	if (code) {
		place->calls->close(fd);
		return code;
	}
	*ret_bytes = (uint64_t)facts.st_size;
	*ret_fd = fd;
	return 0;
}

int files_bytes_read(const struct files_place *place, int fd, const char *name, uint8_t *target, uint64_t byte_count,
                      struct reason *reason)
{
	uint64_t done = 0;

	while (done < byte_count) {
		uint64_t left = byte_count - done;
		ssize_t count;

		if (atomic_load_explicit(place->abandons, memory_order_relaxed))
			return reason_set(reason, STATUS_ESHUTDOWN, "the daemon stopped while '%s' was being read",
			                  name);
		count = place->calls->read(fd, target + done, left < CHUNK_BYTES ? left : CHUNK_BYTES);
		if (count < 0 && errno == EINTR)
			continue;
		if (count < 0)
			return files_failed(place, reason, "cannot read", name);
		if (count == 0)
			return reason_set(reason, STATUS_ECORRUPT,
					  "%s is truncated: it ends after %" PRIu64 " of %" PRIu64 " bytes",
			                  name, done, byte_count);
		done += (uint64_t)count;
		if (place->moved_bytes)
			atomic_fetch_add_explicit(place->moved_bytes, (uint64_t)count, memory_order_relaxed);
	}
	return 0;
}

int files_average_read(const struct files_place *place, int fd, const char *name, const struct store_file *file,
		       struct reason *reason)
{
	struct layout_sum *sum = layout_sum_begin();
	uint8_t *scratch = file->bytes ? NULL : malloc(SUM_BYTES);
	uint64_t checksum;
	int code = sum && (file->bytes || scratch) ? 0 : -ENOMEM;

	for (uint64_t done = 0; !code && done < file->byte_count; done += SUM_BYTES) {
		const uint64_t bytes = file->byte_count - done < SUM_BYTES ? file->byte_count - done : SUM_BYTES;
		uint8_t *target = scratch ? scratch : file->bytes + file->padding_bytes + done;

		code = files_bytes_read(place, fd, name, target, bytes, reason);
		if (!code)
			layout_sum_add(sum, target, bytes);
	}
	checksum = layout_sum_end(sum);
	free(scratch);
	if (!code && file->bytes)
		image_header_pad(file->bytes, file->padding_bytes, file->byte_count);
	if (code || checksum == file->checksum)
		return code;
	return reason_set(reason, STATUS_ECORRUPT,
			  "%s is damaged: its checksum is %016" PRIx64 ", but manifest.json says %016" PRIx64, name,
			  checksum, file->checksum);
}

int files_manifest_read(const struct files_place *place, int directory, char **ret_text, size_t *ret_bytes,
                        struct reason *reason)
{
	uint64_t bytes;
	char *text;
	int fd, code = files_file_open(place, directory, FILES_MANIFEST, &bytes, &fd, reason);

	if (code)
		return code;
	if (bytes > GENERATION_TEXT_BYTES_MAX) {
		place->calls->close(fd);
		return reason_set(reason, STATUS_ECORRUPT,
				  "%s is damaged or too large: it has %" PRIu64 " bytes, and at most %" PRIu64 " are "
				  "allowed",
				  FILES_MANIFEST, bytes, GENERATION_TEXT_BYTES_MAX);
	}
	text = malloc(bytes + 1);
	code = text ? files_bytes_read(place, fd, FILES_MANIFEST, (uint8_t *)text, bytes, reason) : -ENOMEM;
	place->calls->close(fd);
	if (!code && !generation_text_check(text, bytes))
		code = reason_set(reason, STATUS_ECORRUPT,
		                  "%s is truncated or damaged: the checksum of its %" PRIu64 " bytes does not match",
		                  FILES_MANIFEST, bytes);
	if (code) {
		free(text);
		return code;
	}
	*ret_text = text;
	*ret_bytes = bytes;
	return 0;
}

int files_header_read(const struct files_place *place, int directory, const char *name, char **ret_header,
		      size_t *ret_bytes, struct reason *reason)
{
	enum { HEADER_BYTES_MAX = 100000000 }; /* as in safetensors */
	uint64_t file_bytes, bytes = 0;
	char *header = NULL;
	int fd, code = files_file_open(place, directory, name, &file_bytes, &fd, reason);

	if (code)
		return code;
	code = files_bytes_read(place, fd, name, (uint8_t *)&bytes, sizeof bytes, reason);
	bytes = le64toh(bytes);
	if (!code && (bytes > file_bytes || bytes > HEADER_BYTES_MAX))
		code = reason_set(reason, STATUS_ECORRUPT, "%s has no header", name);
	if (!code && !(header = calloc(bytes + 1, 1)))
		code = reason_set(reason, -ENOMEM, "%s", status_text(-ENOMEM));
	if (!code)
		code = files_bytes_read(place, fd, name, (uint8_t *)header, bytes, reason);
	place->calls->close(fd);
	if (code) {
		free(header);
		return code;
	}
	*ret_header = header;
	*ret_bytes = bytes;
	return 0;
}

int files_profile_read(const struct files_place *place, int directory, const char *name,
		       char ret_profile[PROFILE_NAME_BYTES_MAX + 1], struct reason *reason)
{
	static const char key[] = "\"emad.profile\":\"";
	const char *at;
	char *header;
	size_t bytes;
	int code = files_header_read(place, directory, name, &header, &bytes, reason);

	if (code)
		return code;
	at = strstr(header, key);
	if (at) {
		at += strlen(key);
		snprintf(ret_profile, PROFILE_NAME_BYTES_MAX + 1, "%.*s", (int)strcspn(at, "\""), at);
	} else {
		code = reason_set(reason, STATUS_ECORRUPT, "%s names no profile", name);
	}
	free(header);
	return code;
}

bool files_file_stat(const struct files_place *place, int directory, const char *name, struct stat *ret_facts)
{
	const int fd = place->calls->openat(directory, name, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0);
	bool found;

	if (fd < 0)
		return false;
	found = place->calls->fstat(fd, ret_facts) == 0 && S_ISREG(ret_facts->st_mode);
	place->calls->close(fd);
	return found;
}

bool files_file_look(const struct files_place *place, int directory, const char *name, uint64_t *ret_bytes,
                     uint64_t *ret_wall_us)
{
	struct stat facts;

	if (!files_file_stat(place, directory, name, &facts))
		return false;
	*ret_bytes = (uint64_t)facts.st_size;
	*ret_wall_us = files_written_us(&facts);
	return true;
}
