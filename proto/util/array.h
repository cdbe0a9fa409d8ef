/*
 * Arrays that grow by one item at a time.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

/*
 * Room for one more item behind `count`: the array, at another place perhaps. NULL, and everything as before, when there is
 * no memory.
 */
void *array_grow(void *items, uint64_t count, uint64_t *capacity, size_t item_bytes);
