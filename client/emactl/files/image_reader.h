/*
 * Reads the tensors of an EMA in any order. An image that is in memory is read in place. If the view is streamed
 * (view.h), the reader fetches blocks on demand and frees unused ones, so that the model need not fit into memory.
 */
#pragma once

#include "client/view/view.h"

struct image_reader {
	const uint8_t *image;       /* borrowed; NULL: the view is streamed */
	struct emad_view *view;     /* borrowed */
	struct image_block *blocks; /* owned; the loaded blocks, sorted by offset */
	uint64_t block_count, block_capacity;
	uint64_t last;        /* the index of the block that was used last */
	int code;             /* the error of the first read that has failed, or 0 */
	struct reason reason; /* the message for `code` */
};

/*
 * Returns the bytes at `offset`, and reduces *byte_count to the number that are contiguous, without splitting an
 * element. They stay valid until image_reader_trim. Returns NULL if a read has failed; image_reader_trim then reports
 * the error.
 */
const uint8_t *image_reader_at(struct image_reader *reader, uint64_t offset, uint64_t *byte_count);

/* Frees the blocks that have not been used since the last call. Returns the first failure of any read. */
int image_reader_trim(struct image_reader *reader, struct reason *reason);

/* Returns whether two ranges have the same bytes, or false if a read fails. */
bool image_reader_equal(struct image_reader *reader, uint64_t offset, uint64_t other_offset, uint64_t byte_count);

void image_reader_finish(struct image_reader *reader);
