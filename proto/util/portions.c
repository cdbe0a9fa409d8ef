/*
 * Each portion is a range of items with a counter of its own. See portions.h.
 */
#include "proto/util/portions.h"

/*
 * The portions that processors begin with, by their numbers. Of two neighbours each has half of the items before it comes to those of
 * the other one, of four a quarter.
 */
static const uint8_t beginnings[PORTION_COUNT] = {0, 8, 4, 12, 2, 10, 6, 14, 1, 9, 5, 13, 3, 11, 7, 15};

static uint32_t portion_first(const struct portions *portions, uint32_t index)
{
	return (uint32_t)((uint64_t)portions->item_count * index / PORTION_COUNT);
}

static uint32_t portion_size(const struct portions *portions, uint32_t index)
{
	return portion_first(portions, index + 1) - portion_first(portions, index);
}

void portions_begin(struct portions *portions, uint32_t item_count)
{
	portions->item_count = item_count;
	for (uint32_t i = 0; i < PORTION_COUNT; i++)
		atomic_store(&portions->of[i].taken_count, 0);
}

bool portions_take(struct portions *portions, int processor, uint32_t *ret_item)
{
	const uint32_t begin = beginnings[(uint32_t)processor % PORTION_COUNT];

	for (uint32_t i = 0; i < PORTION_COUNT; i++) {
		const uint32_t index = (begin + i) % PORTION_COUNT, size = portion_size(portions, index);
		struct portion *portion = &portions->of[index];
		uint32_t item;

		if (atomic_load(&portion->taken_count) >= size)
			continue;
		item = atomic_fetch_add(&portion->taken_count, 1);
		if (item < size) {
			*ret_item = portion_first(portions, index) + item;
			return true;
		}
	}
	return false;
}

uint32_t portions_taken_count(const struct portions *portions)
{
	uint32_t count = 0;

	for (uint32_t i = 0; i < PORTION_COUNT; i++) {
		const uint32_t taken = atomic_load(&portions->of[i].taken_count), size = portion_size(portions, i);

		count += taken < size ? taken : size;
	}
	return count;
}

bool portions_are_left(const struct portions *portions)
{
	for (uint32_t i = 0; i < PORTION_COUNT; i++) {
		const uint32_t size = portion_size(portions, i);

		if (size > 0 && atomic_load(&portions->of[i].taken_count) < size)
			return true;
	}
	return false;
}
