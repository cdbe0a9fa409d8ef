/*
 * Reads the tensors of an average in any order. An image that is in memory is read in place. Of a view that is streamed
 * (view.h), blocks are fetched when they are needed, and kept only while they are in use.
 */
#pragma once

#include "client/view/view.h"

struct image_reader {
	const uint8_t *image;       /* borrowed; NULL: the view is streamed */
	struct emad_view *view;     /* borrowed */
	struct image_block *blocks; /* owned; those that are loaded, by offset */
	uint64_t block_count, block_capacity;
	uint64_t last;        /* the index of the block that was used last */
	int code;             /* of the first failure */
	struct reason reason; /* likewise */
};

/*
 * Returns the bytes at an offset, and shortens *byte_count to what is there in one piece, which is whole elements. They
 * are valid until image_reader_trim. NULL: reading has failed, which image_reader_trim will report.
 */
const uint8_t *image_reader_at(struct image_reader *reader, uint64_t offset, uint64_t *byte_count);

/* Frees the blocks that have not been used since the last call. Returns the first failure of any read. */
int image_reader_trim(struct image_reader *reader, struct reason *reason);

/* Whether two ranges have the same bytes. False also if reading fails. */
bool image_reader_equal(struct image_reader *reader, uint64_t offset, uint64_t other_offset, uint64_t byte_count);

void image_reader_finish(struct image_reader *reader);
