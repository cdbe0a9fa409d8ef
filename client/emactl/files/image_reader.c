/*
 * Caches the blocks of a streamed view that are in use. See image_reader.h.
 */
#include "client/emactl/files/image_reader.h"

#include "proto/util/array.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

enum { BLOCK_BYTES = 1024 * 1024 };

struct image_block {
	uint64_t offset, byte_count;
	uint8_t *bytes; /* owned */
	bool is_used;
};

static bool block_has(const struct image_block *block, uint64_t offset)
{
	return offset >= block->offset && offset - block->offset < block->byte_count;
}

/* Returns the index of the first block that ends after an offset. */
static uint64_t block_find(const struct image_reader *reader, uint64_t offset)
{
	uint64_t low = 0, high = reader->block_count;

	if (reader->last < high && block_has(&reader->blocks[reader->last], offset))
		return reader->last;
	while (low < high) {
		const uint64_t middle = low + (high - low) / 2;

		if (reader->blocks[middle].offset + reader->blocks[middle].byte_count <= offset)
			low = middle + 1;
		else
			high = middle;
	}
	return low;
}

static int block_load(struct image_reader *reader, uint64_t index, uint64_t offset)
{
	const struct safetensors *tensors;
	struct image_block block = {.bytes = NULL}, *blocks;
	int code = view_tensors(reader->view, &tensors, &reader->reason);

	if (code)
		return code;
	block.offset = offset - (offset - tensors->data_offset) % BLOCK_BYTES;
	block.byte_count =
		tensors->file_bytes - block.offset < BLOCK_BYTES ? tensors->file_bytes - block.offset : BLOCK_BYTES;
	blocks = array_grow(reader->blocks, reader->block_count, &reader->block_capacity, sizeof(*blocks));
	if (!blocks)
		return -ENOMEM;
	reader->blocks = blocks;
	block.bytes = malloc(block.byte_count);
	code = block.bytes ? view_stream(reader->view, block.offset, block.bytes, block.byte_count, &reader->reason)
			   : -ENOMEM;
	if (code) {
		free(block.bytes);
		return code;
	}
	memmove(blocks + index + 1, blocks + index, (reader->block_count++ - index) * sizeof(*blocks));
	blocks[index] = block;
	return 0;
}

const uint8_t *image_reader_at(struct image_reader *reader, uint64_t offset, uint64_t *byte_count)
{
	struct image_block *block;
	bool is_loaded;

	if (reader->image)
		return reader->image + offset;
	reader->last = block_find(reader, offset);
	is_loaded = reader->last < reader->block_count && block_has(&reader->blocks[reader->last], offset);
	if (!is_loaded && reader->code == 0)
		reader->code = block_load(reader, reader->last, offset);
	if (reader->code)
		return NULL;
	block = &reader->blocks[reader->last];
	block->is_used = true;
	if (*byte_count > block->offset + block->byte_count - offset)
		*byte_count = block->offset + block->byte_count - offset;
	return block->bytes + (offset - block->offset);
}

int image_reader_trim(struct image_reader *reader, struct reason *reason)
{
	uint64_t kept_count = 0;

	for (uint64_t i = 0; i < reader->block_count; i++) {
		struct image_block block = reader->blocks[i];

		if (block.is_used) {
			block.is_used = false;
			reader->blocks[kept_count++] = block;
		} else {
			free(block.bytes);
		}
	}
	reader->block_count = kept_count;
	if (reader->code == 0)
		return 0;
	return reason_set(reason, reader->code, "%s",
			  reader->reason.text[0] ? reader->reason.text : status_text(reader->code));
}

bool image_reader_equal(struct image_reader *reader, uint64_t offset, uint64_t other_offset, uint64_t byte_count)
{
	bool is_equal = true;

	for (uint64_t done = 0, piece; done < byte_count && is_equal && offset != other_offset; done += piece) {
		const uint8_t *one, *other;

		piece = byte_count - done;
		one = image_reader_at(reader, offset + done, &piece);
		other = image_reader_at(reader, other_offset + done, &piece);
		is_equal = one && other && memcmp(one, other, piece) == 0;
		(void)image_reader_trim(reader, NULL);
	}
	return is_equal;
}

void image_reader_finish(struct image_reader *reader)
{
	for (uint64_t i = 0; i < reader->block_count; i++)
		free(reader->blocks[i].bytes);
	free(reader->blocks);
}
