/*
 * Writes a safetensors file whose tensors are known only when they have been written. The header comes last, into room that was
 * left for it.
 *
 *     weights_file_begin     takes an empty file, and leaves room for the header
 *     weights_file_write     writes bytes of a tensor
 *     weights_file_tensor    ends the tensor, and keeps its row for the header
 *     weights_file_forget    in place of weights_file_tensor: drops the tensor
 *     weights_file_end       writes the header, and brings the whole file to the disk
 *     weights_file_close     right at any time after weights_file_begin
 */
#pragma once

#include <stdint.h>

#include "proto/format/safetensors_write.h"
#include "proto/wire/status.h"

struct weights_file {
	const char *name;    /* borrowed until weights_file_close */
	int fd;              /* owned */
	uint64_t room_bytes; /* for the header, in front of the tensors */
	uint64_t begin, end; /* of the tensor that is being written; counted from the end of the room */
	uint32_t row_count;
	struct safetensors_row *rows; /* owned; their texts are borrowed until weights_file_end */
};

/* Returns the descriptor of an empty file in a folder, or -1 with errno. */
int weights_file_create(int folder, const char *name);

/*
 * Leaves room for the tensors of `like` and for metadata whose texts are as long as these. fd: is taken over; -1: errno says why
 * there is none. -errno with a sentence.
 */
int weights_file_begin(struct weights_file *file, int fd, const char *name, const struct safetensors *like,
                       const struct safetensors_metadata *metadata, uint32_t metadata_count, struct reason *reason);
int weights_file_write(struct weights_file *file, const void *bytes, size_t byte_count, struct reason *reason);
void weights_file_tensor(struct weights_file *file, struct safetensors_row row);
void weights_file_forget(struct weights_file *file);
int weights_file_end(struct weights_file *file, const struct safetensors_metadata *metadata, uint32_t metadata_count,
                     struct reason *reason);
void weights_file_close(struct weights_file *file);
