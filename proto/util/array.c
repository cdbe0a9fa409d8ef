/*
 * Arrays that grow by one item at a time.
 */
#include "proto/util/array.h"

#include <stdlib.h>

void *array_grow(void *items, uint64_t count, uint64_t *capacity, size_t item_bytes)
{
	const uint64_t capacity_new = *capacity ? 2 * *capacity : 16;
	void *items_new;

	if (count < *capacity)
		return items;
	items_new = realloc(items, capacity_new * item_bytes);
	if (items_new)
		*capacity = capacity_new;
	return items_new;
}
