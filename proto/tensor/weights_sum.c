/*
 * Adds up the elements that count, of whole tensors or of boxes of them. See weights_sum.h.
 */
#include "proto/tensor/weights_sum.h"

#include <string.h>

#include "proto/wire/layout.h"

enum { PREFETCH_COUNT = 8 };

/* Sums consecutive elements of a tensor, from number `first` on. */
#define RUN_SUM(name, element)                                                                                        \
	static uint64_t name(const uint8_t *values, uint64_t factor, uint64_t first, uint64_t count)                  \
	{                                                                                                             \
		uint64_t sum = 0;                                                                                     \
                                                                                                                      \
		for (uint64_t i = 0; i < count; i++) {                                                                \
			element bits;                                                                                 \
                                                                                                                      \
			memcpy(&bits, values + i * sizeof bits, sizeof bits);                                         \
			sum += bits * (factor + 2 * (first + i));                                                     \
		}                                                                                                     \
		return sum;                                                                                           \
	}

RUN_SUM(run_sum_8, uint8_t)
RUN_SUM(run_sum_16, uint16_t)
RUN_SUM(run_sum_32, uint32_t)
RUN_SUM(run_sum_64, uint64_t)
#undef RUN_SUM

static uint64_t run_sum(uint64_t element_bytes, const uint8_t *values, uint64_t factor, uint64_t first, uint64_t count)
{
	switch (element_bytes) {
	case 1:
		return run_sum_8(values, factor, first, count);
	case 2:
		return run_sum_16(values, factor, first, count);
	case 4:
		return run_sum_32(values, factor, first, count);
	}
	return run_sum_64(values, factor, first, count);
}

/* Sums consecutive elements in one row of the tensor, as far as the piece has them. */
static uint64_t row_sum(const struct tensor *tensor, const struct piece *piece, const uint8_t *values, uint64_t factor,
                        uint64_t first, uint64_t count)
{
	const uint64_t element_bytes = dtype_bytes(tensor->dtype);
	const uint32_t last = tensor->dimension_count - 1;
	uint64_t index = first / tensor->extents[last], begin = first % tensor->extents[last], end = begin + count;
	uint64_t place = 0, stride = piece->extents[last];

	for (uint32_t d = last; d-- > 0;) {
		uint64_t at = index % tensor->extents[d] - piece->offsets[d];

		/* True also for a place before the piece: `at` is then huge. */
		if (at >= piece->extents[d])
			return 0;
		place += at * stride;
		stride *= piece->extents[d];
		index /= tensor->extents[d];
	}
	if (begin < piece->offsets[last])
		begin = piece->offsets[last];
	if (end > piece->offsets[last] + piece->extents[last])
		end = piece->offsets[last] + piece->extents[last];
	if (begin >= end)
		return 0;
	return run_sum(element_bytes, values + (place + begin - piece->offsets[last]) * element_bytes, factor,
	               first - first % tensor->extents[last] + begin, end - begin);
}

static uint64_t group_sum(const struct tensor *tensor, const struct piece *piece, const uint8_t *values, uint64_t factor,
                          uint64_t first, uint64_t count)
{
	const uint64_t row = tensor->extents[tensor->dimension_count - 1];
	uint64_t sum = 0;

	while (count > 0) {
		uint64_t left = row - first % row, taken = left < count ? left : count;

		sum += row_sum(tensor, piece, values, factor, first, taken);
		first += taken;
		count -= taken;
	}
	return sum;
}

/* The distance between two groups of a tensor that count. */
static uint64_t groups_every(const struct manifest *manifest, uint64_t group_count)
{
	uint64_t share = SUM_GROUP_COUNT / manifest->tensor_count;

	if (share > SUM_GROUP_COUNT_MAX)
		share = SUM_GROUP_COUNT_MAX;
	if (share == 0)
		share = 1;
	return group_count < share ? 1 : group_count / share;
}

static uint64_t factor_of(const struct tensor *tensor)
{
	return layout_checksum(tensor->name, strlen(tensor->name)) | 1;
}

uint32_t weights_sum_terms(const struct manifest *manifest, uint32_t index, uint64_t *ret_indices, uint64_t *ret_factors)
{
	const struct tensor *tensor = &manifest->tensors[index];
	const uint64_t group_count = tensor->is_buffer ? 0 : (tensor->element_count + SUM_GROUP_ELEMENTS - 1) / SUM_GROUP_ELEMENTS;
	const uint64_t every = groups_every(manifest, group_count), factor = factor_of(tensor);
	uint32_t count = 0;

	for (uint64_t group = every / 2; group < group_count; group += every) {
		for (uint64_t i = group * SUM_GROUP_ELEMENTS; i < (group + 1) * SUM_GROUP_ELEMENTS && i < tensor->element_count; i++) {
			ret_indices[count] = i;
			ret_factors[count++] = factor + 2 * i;
		}
	}
	return count;
}

/* Where a piece has an element of its tensor; UINT64_MAX: nowhere. */
static uint64_t place_of(const struct tensor *tensor, const struct piece *piece, uint64_t index)
{
	uint64_t place = 0, stride = 1;

	for (uint32_t d = tensor->dimension_count; d-- > 0;) {
		const uint64_t at = index % tensor->extents[d] - piece->offsets[d];

		if (at >= piece->extents[d])
			return UINT64_MAX;
		place += at * stride;
		stride *= piece->extents[d];
		index /= tensor->extents[d];
	}
	return place;
}

uint32_t weights_sum_places(const struct manifest *manifest, uint32_t index, uint64_t *ret_places)
{
	const struct piece *piece = &manifest->pieces[index];
	const struct tensor *tensor = &manifest->tensors[piece->tensor];
	const bool is_whole = piece_is_whole(piece, tensor);
	uint64_t indices[SUM_TERM_COUNT_MAX], factors[SUM_TERM_COUNT_MAX];
	uint32_t place_count = 0;
	const uint32_t count = weights_sum_terms(manifest, piece->tensor, indices, factors);

	for (uint32_t i = 0; i < count; i++) {
		const uint64_t place = is_whole ? indices[i] : place_of(tensor, piece, indices[i]);

		if (place != UINT64_MAX)
			ret_places[place_count++] = place;
	}
	return place_count;
}

uint64_t weights_sum_piece(const struct manifest *manifest, uint32_t index, const void *values)
{
	const struct piece *piece = &manifest->pieces[index];
	const struct tensor *tensor = &manifest->tensors[piece->tensor];
	const uint64_t element_bytes = dtype_bytes(tensor->dtype), factor = factor_of(tensor);
	const uint64_t group_count = (tensor->element_count + SUM_GROUP_ELEMENTS - 1) / SUM_GROUP_ELEMENTS;
	const uint64_t every = groups_every(manifest, group_count);
	const bool is_whole = piece_is_whole(piece, tensor);
	uint64_t sum = 0;

	if (tensor->is_buffer || piece->element_count == 0)
		return 0;
	for (uint64_t group = every / 2; group < group_count; group += every) {
		uint64_t first = group * SUM_GROUP_ELEMENTS, count = tensor->element_count - first;

		if (count > SUM_GROUP_ELEMENTS)
			count = SUM_GROUP_ELEMENTS;
		sum += is_whole ? run_sum(element_bytes, (const uint8_t *)values + first * element_bytes, factor, first, count)
		                : group_sum(tensor, piece, values, factor, first, count);
	}
	return sum;
}

uint64_t weights_sum(const struct manifest *manifest, const uint8_t *stage)
{
	uint64_t sum = 0;

	for (uint32_t i = 0; i < manifest->piece_count; i++) {
		/* Without this, most of the time is spent waiting for the names. */
		if (i + PREFETCH_COUNT < manifest->piece_count)
			__builtin_prefetch(manifest->tensors[manifest->pieces[i + PREFETCH_COUNT].tensor].name);
		sum += weights_sum_piece(manifest, i, stage + manifest->pieces[i].stage_offset);
	}
	return sum;
}
