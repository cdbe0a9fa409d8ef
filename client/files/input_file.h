/*
 * A safetensors file that is read: by pread, never mapped, so that one that is cut short while it is read is an error
 * and no SIGBUS. Its descriptor may be let go of between two reads; a file that was exchanged meanwhile is refused.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>
#include <time.h>

#include "proto/format/safetensors.h"
#include "proto/wire/status.h"

struct input_file {
	const char *path; /* borrowed until input_file_close */
	int fd;           /* owned; -1 while it is let go of */
	bool is_kept;     /* fd stays open between reads */
	bool is_pipe;     /* read once, from the beginning to the end */
	uint64_t at;      /* of a pipe: how many bytes have been read */
	dev_t device;     /* which file it was when it was opened first */
	ino_t inode;
	struct timespec changed;
	uint64_t file_bytes;
};

/*
 * Opens a regular file. is_kept false: the descriptor is closed after each call. Sentences begin with the path.
 * -errno, STATUS_EARGUMENT when it is no regular file. After a failure there is nothing to close.
 */
int input_file_open(const char *path, bool is_kept, struct input_file *ret_file, struct reason *reason);
void input_file_close(struct input_file *file);

/* The parsed header. STATUS_ECORRUPT, -ENOMEM, -errno; the caller calls safetensors_destroy. */
int input_file_header(struct input_file *file, struct safetensors **ret_contents, struct reason *reason);

/*
 * Opens a file that is read from its beginning to its end, and parses its header. The file stays open. On failure, too, the caller
 * calls input_file_close and safetensors_destroy; *ret_contents may be NULL.
 */
int input_file_begin_reading(const char *path, struct input_file *ret_file, struct safetensors **ret_contents,
                             struct reason *reason);

/* As input_file_begin_reading, for a file that comes through a pipe. It takes over fd. path: what sentences begin with. */
int input_file_begin_pipe(int fd, const char *path, struct input_file *ret_file, struct safetensors **ret_contents,
                          struct reason *reason);

/*
 * Exactly byte_count bytes from offset; of a pipe never from before what was read last. STATUS_ECORRUPT when the file is
 * shorter or another than it was.
 */
int input_file_read(struct input_file *file, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason);

/* Lets the disk read bytes that are needed next while the caller computes, if the file is open. It does not wait. */
void input_file_prefetch(const struct input_file *file, uint64_t offset, size_t byte_count);

/* For "%s" in a sentence: the end of a path, where it differs from others. */
const char *input_file_name(const char *path);
