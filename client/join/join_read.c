/*
 * Reads a range of a joined file.
 *
 * A box stores its elements in the same order as the whole tensor. Its part of any range is therefore contiguous in the
 * shard, and takes one read even if the box has only some columns.
 */
#include "client/join/join_inner.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* Describes where a box lies within its tensor. */
struct placed {
	const struct join_tensor *tensor;
	const struct join_box *box;
	const uint64_t *shape, *offsets, *extents;
};

/* Asks for the bytes from `begin` to `end` of one tensor to be copied to `target`. */
struct request {
	uint64_t begin, end;
	uint8_t *target;
	shard_reader *read;
	void *context;
};

static uint64_t smaller(uint64_t one, uint64_t other)
{
	return one < other ? one : other;
}

/* Returns how many bytes of the box come before the offset `byte` of the whole tensor. */
static uint64_t bytes_before(const struct placed *placed, uint64_t byte)
{
	uint64_t tensor_stride = placed->tensor->bytes, box_stride = placed->box->bytes, before = 0;

	for (uint64_t d = 0; d < placed->tensor->dimension_count; d++) {
		uint64_t index;

		tensor_stride /= placed->shape[d];
		index = byte / tensor_stride;
		if (index < placed->offsets[d])
			return before;
		if (index - placed->offsets[d] >= placed->extents[d])
			return before + box_stride;
		box_stride /= placed->extents[d];
		before += (index - placed->offsets[d]) * box_stride;
		byte %= tensor_stride;
	}
	return before + byte;
}

/* Converts a byte offset in the box to the offset in the whole tensor. */
static uint64_t byte_in_tensor(const struct placed *placed, uint64_t byte)
{
	uint64_t stride = placed->tensor->element_bytes, index = byte / stride, position = byte % stride;

	for (uint64_t d = placed->tensor->dimension_count; d-- > 0;) {
		position += (placed->offsets[d] + index % placed->extents[d]) * stride;
		index /= placed->extents[d];
		stride *= placed->shape[d];
	}
	return position;
}

/* Returns how many consecutive bytes of the box are also consecutive in the whole tensor. */
static uint64_t run_bytes_of(const struct placed *placed)
{
	uint64_t bytes = placed->tensor->element_bytes;

	for (uint64_t d = placed->tensor->dimension_count; d-- > 0;) {
		bytes *= placed->extents[d];
		if (placed->extents[d] != placed->shape[d])
			break;
	}
	return bytes;
}

static int box_read(const struct placed *placed, const struct request *request, struct reason *reason)
{
	const uint64_t first = bytes_before(placed, request->begin), end = bytes_before(placed, request->end);
	const uint64_t run_bytes = run_bytes_of(placed);
	const uint32_t shard = (uint32_t)placed->box->shard;
	uint8_t *buffer;
	int code;

	if (first == end)
		return 0;
	if (first / run_bytes == (end - 1) / run_bytes)
		return request->read(request->context, shard, placed->box->offset + first,
				     request->target + (byte_in_tensor(placed, first) - request->begin), end - first,
				     reason);
	buffer = malloc(end - first);
	if (!buffer)
		return -ENOMEM;
	code = request->read(request->context, shard, placed->box->offset + first, buffer, end - first, reason);
	for (uint64_t at = first, count; at < end && code == 0; at += count) {
		count = smaller(run_bytes - at % run_bytes, end - at);
		memcpy(request->target + (byte_in_tensor(placed, at) - request->begin), buffer + (at - first), count);
	}
	free(buffer);
	return code;
}

static int tensor_read(const struct join *join, const struct join_tensor *tensor, const struct request *request,
		       struct reason *reason)
{
	int code = 0;

	/* Read the boxes in reverse, so that the earlier shard overwrites the later one where they overlap. */
	for (uint64_t i = tensor->box_count; i-- > 0 && code == 0;) {
		const struct join_box *box = &join->boxes[tensor->first_box + i];
		const struct placed placed = {
			.tensor = tensor,
			.box = box,
			.shape = join->numbers + tensor->shape,
			.offsets = join->numbers + box->place,
			.extents = join->numbers + box->place + tensor->dimension_count,
		};

		code = box_read(&placed, request, reason);
	}
	return code;
}

/* Returns the index of the first tensor that ends after a byte. */
static uint64_t tensor_find(const struct join *join, uint64_t offset)
{
	uint64_t low = 0, high = join->tensor_count;

	while (low < high) {
		const uint64_t middle = low + (high - low) / 2;

		if (join->tensors[middle].offset + join->tensors[middle].bytes <= offset)
			low = middle + 1;
		else
			high = middle;
	}
	return low;
}

int join_read(const struct join *join, uint64_t offset, void *bytes, size_t byte_count, shard_reader *read,
	      void *context, struct reason *reason)
{
	struct request request = {.target = bytes, .read = read, .context = context};
	const uint64_t end = offset + byte_count;
	int code = 0;

	if (offset > join->data_bytes || byte_count > join->data_bytes - offset)
		return reason_set(reason, STATUS_EINTERNAL,
				  "internal error while assembling the model from its shards (a read past its end): "
				  "please report this bug");
	for (uint64_t i = tensor_find(join, offset); offset < end && code == 0; i++) {
		const struct join_tensor *tensor = &join->tensors[i];

		request.begin = offset - tensor->offset;
		request.end = smaller(end - tensor->offset, tensor->bytes);
		code = tensor_read(join, tensor, &request, reason);
		request.target += request.end - request.begin;
		offset = tensor->offset + request.end;
	}
	return code;
}
