/*
 * Files that are read. Of a thousand snapshots only some can be open at a time, so a file knows how to open itself
 * again, and how to tell that what it then finds is what it had before.
 */
#include "client/files/input_file.h"

#include "client/files/temporary.h"
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { NAME_BYTES_MAX = 160 };

const char *input_file_name(const char *path)
{
	size_t bytes;

	path = temporary_shown(path);
	bytes = strlen(path);
	if (bytes <= NAME_BYTES_MAX)
		return path;
	path += bytes - NAME_BYTES_MAX;
	while (((unsigned char)*path & 0xc0) == 0x80)
		path++;
	return path;
}

static int file_errno(const struct input_file *file, const char *what, struct reason *reason)
{
	const int error = errno;

	return reason_set(reason, -error, "%s: cannot %s: %s", input_file_name(file->path), what, strerrordesc_np(error));
}

static void file_let_go(struct input_file *file)
{
	if (file->fd >= 0)
		close(file->fd);
	file->fd = -1;
}

/* Opens the file if it is not open, and learns about it. */
static int file_begin(struct input_file *file, struct stat *ret_facts, struct reason *reason)
{
	/* Not blocking on a pipe without a writer: the callers refuse it by its facts. */
	file->fd = open(file->path, O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
	if (file->fd < 0 || fstat(file->fd, ret_facts) < 0) {
		const int code = file_errno(file, "open it", reason);

		file_let_go(file);
		return code;
	}
	return 0;
}

static int file_again(struct input_file *file, struct reason *reason)
{
	struct stat facts;
	int code;

	if (file->fd >= 0)
		return 0;
	code = file_begin(file, &facts, reason);
	if (code)
		return code;
	if (facts.st_dev == file->device && facts.st_ino == file->inode &&
	    (uint64_t)facts.st_size == file->file_bytes && facts.st_mtim.tv_sec == file->changed.tv_sec &&
	    facts.st_mtim.tv_nsec == file->changed.tv_nsec)
		return 0;
	file_let_go(file);
	return reason_set(reason, STATUS_ECORRUPT,
	                  "%s: the file was changed while it was read: try again when it is completely written",
	                  input_file_name(file->path));
}

int input_file_open(const char *path, bool is_kept, struct input_file *ret_file, struct reason *reason)
{
	struct input_file file = {.path = path, .fd = -1, .is_kept = is_kept};
	struct stat facts;
	int code = file_begin(&file, &facts, reason);

	if (code)
		return code;
	if (!S_ISREG(facts.st_mode)) {
		file_let_go(&file);
		return reason_set(reason, S_ISDIR(facts.st_mode) ? -EISDIR : STATUS_EARGUMENT, "%s: it is %s",
		                  input_file_name(path), S_ISDIR(facts.st_mode) ? "a directory, but a file is "
		                                  "needed" : "not a regular file");
	}
	file.device = facts.st_dev;
	file.inode = facts.st_ino;
	file.changed = facts.st_mtim;
	file.file_bytes = (uint64_t)facts.st_size;
	if (!is_kept)
		file_let_go(&file);
	*ret_file = file;
	return 0;
}

void input_file_close(struct input_file *file)
{
	file_let_go(file);
}

/* As pread, but what lies in between is read and forgotten. */
static ssize_t pipe_read(struct input_file *file, uint8_t *bytes, size_t byte_count, uint64_t offset)
{
	uint8_t passed[4096];
	ssize_t got = 1;

	while (file->at < offset && got > 0) {
		const uint64_t left = offset - file->at;

		got = read(file->fd, passed, left < sizeof(passed) ? (size_t)left : sizeof(passed));
		file->at += got > 0 ? (uint64_t)got : 0;
	}
	if (got > 0)
		got = read(file->fd, bytes, byte_count);
	file->at += got > 0 ? (uint64_t)got : 0;
	return got;
}

int input_file_read(struct input_file *file, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason)
{
	uint8_t *at = bytes;
	int code = file_again(file, reason);

	while (code == 0 && byte_count > 0) {
		const ssize_t got = file->is_pipe ? pipe_read(file, at, byte_count, offset)
		                                  : pread(file->fd, at, byte_count, (off_t)offset);

		if (got < 0 && errno == EINTR)
			continue;
		if (got < 0) {
			code = file_errno(file, "read it", reason);
		} else if (got == 0) {
			code = reason_set(reason, STATUS_ECORRUPT,
			                  "%s: the file was truncated at byte %" PRIu64 " while it was read: try "
			                  "again when it is completely written",
			                  input_file_name(file->path),
			                  offset);
		} else {
			at += got;
			offset += (uint64_t)got;
			byte_count -= (size_t)got;
		}
	}
	if (!file->is_kept)
		file_let_go(file);
	return code;
}

void input_file_prefetch(const struct input_file *file, uint64_t offset, size_t byte_count)
{
	if (file->fd >= 0)
		(void)posix_fadvise(file->fd, (off_t)offset, (off_t)byte_count, POSIX_FADV_WILLNEED);
}

/* first: what has been read of it. */
static int header_take(struct input_file *file, const uint8_t first[8], uint64_t header_bytes,
                       struct safetensors **ret_contents, struct reason *reason)
{
	struct reason inner = {""};
	uint8_t *header = malloc(header_bytes);
	int code;

	if (!header)
		return reason_set(reason, -ENOMEM, "%s: not enough memory for its header of %" PRIu64 " bytes",
		                  input_file_name(file->path), header_bytes);
	memcpy(header, first, SAFETENSORS_SIZE_BYTES);
	code = input_file_read(file, SAFETENSORS_SIZE_BYTES, header + SAFETENSORS_SIZE_BYTES,
	                       header_bytes - SAFETENSORS_SIZE_BYTES, reason);
	if (code == 0) {
		code = safetensors_parse_any(header, header_bytes, file->file_bytes, ret_contents, &inner);
		if (code)
			reason_set(reason, code, "%s: %s", input_file_name(file->path),
			           inner.text[0] ? inner.text : status_text(code));
	}
	free(header);
	return code;
}

int input_file_header(struct input_file *file, struct safetensors **ret_contents, struct reason *reason)
{
	struct reason inner = {""};
	uint64_t header_bytes = 0;
	uint8_t first[8];
	int code;

	if (file->file_bytes < sizeof(first))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "%s: it has only %" PRIu64 " bytes, which is too short for a safetensors file: "
		                  "download or save it again",
		                  input_file_name(file->path), file->file_bytes);
	code = input_file_read(file, 0, first, sizeof(first), reason);
	if (code)
		return code;
	code = safetensors_header_bytes(first, file->file_bytes, &header_bytes, &inner);
	if (code)
		return reason_set(reason, code, "%s: %s", input_file_name(file->path), inner.text);
	return header_take(file, first, header_bytes, ret_contents, reason);
}

int input_file_begin_reading(const char *path, struct input_file *ret_file, struct safetensors **ret_contents,
                             struct reason *reason)
{
	int code;

	*ret_file = (struct input_file){.path = path, .fd = -1};
	*ret_contents = NULL;
	code = input_file_open(path, true, ret_file, reason);
	if (code)
		return code;
	posix_fadvise(ret_file->fd, 0, 0, POSIX_FADV_SEQUENTIAL);
	return input_file_header(ret_file, ret_contents, reason);
}

int input_file_begin_pipe(int fd, const char *path, struct input_file *ret_file, struct safetensors **ret_contents,
                          struct reason *reason)
{
	*ret_file = (struct input_file){
		.path = path, .fd = fd, .is_kept = true, .is_pipe = true, .file_bytes = SAFETENSORS_BYTES_UNKNOWN};
	*ret_contents = NULL;
	return input_file_header(ret_file, ret_contents, reason);
}
