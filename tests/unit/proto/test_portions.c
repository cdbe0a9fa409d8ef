/*
 * Portions: every item is taken once, whoever takes them, and a processor gets the same ones each time.
 */
#include "proto/util/portions.h"

#include <pthread.h>
#include <string.h>

#include "tests/run_suite.h"
#include "tests/unit/random_model.h"

enum { ITEM_COUNT_MAX = 5000, THREAD_COUNT = 4 };

static const uint32_t item_counts[] = {0, 1, 2, 15, 16, 17, 100, ITEM_COUNT_MAX};

START_TEST(every_item_is_taken_once_whichever_processors_take_them)
{
	const uint32_t count = item_counts[_i];
	static bool taken[ITEM_COUNT_MAX];
	struct portions portions;
	uint32_t item;

	memset(taken, 0, sizeof(taken));
	portions_begin(&portions, count);
	for (uint32_t i = 0; i < count; i++) {
		ck_assert(portions_are_left(&portions));
		ck_assert(portions_take(&portions, (int)(i * 7 % 64) - 1, &item));
		ck_assert_uint_lt(item, count);
		ck_assert(!taken[item]);
		taken[item] = true;
	}
	for (int processor = 0; processor < 2 * PORTION_COUNT; processor++)
		ck_assert(!portions_take(&portions, processor, &item));
	ck_assert(!portions_are_left(&portions));
}
END_TEST

struct taker {
	struct portions *portions;
	_Atomic uint32_t *taken; /* by item: how often */
	int processor;
};

static void *take_all(void *context)
{
	const struct taker *taker = context;
	uint32_t item;

	while (portions_take(taker->portions, taker->processor, &item))
		atomic_fetch_add(&taker->taken[item], 1);
	return NULL;
}

START_TEST(threads_on_the_same_processor_or_on_others_share_the_items_out)
{
	static _Atomic uint32_t taken[ITEM_COUNT_MAX];
	struct portions portions;
	struct taker takers[THREAD_COUNT];
	pthread_t threads[THREAD_COUNT];

	memset(taken, 0, sizeof(taken));
	portions_begin(&portions, ITEM_COUNT_MAX);
	for (int i = 0; i < THREAD_COUNT; i++) {
		takers[i] = (struct taker){&portions, taken, i / 2};
		ck_assert_int_eq(pthread_create(&threads[i], NULL, take_all, &takers[i]), 0);
	}
	for (int i = 0; i < THREAD_COUNT; i++)
		pthread_join(threads[i], NULL);
	for (uint32_t i = 0; i < ITEM_COUNT_MAX; i++)
		ck_assert_uint_eq(atomic_load(&taken[i]), 1);
}
END_TEST

START_TEST(neighbouring_processors_do_the_same_halves_each_time)
{
	enum { COUNT = 160 };
	uint64_t state = 0x9e3779b97f4a7c15 + (uint64_t)_i;
	int taken_by[COUNT], before[COUNT];

	for (int round = 0; round < 10; round++) {
		int left[] = {COUNT / 2, COUNT / 2};
		struct portions portions;
		uint32_t item;

		portions_begin(&portions, COUNT);
		while (left[0] + left[1] > 0) {
			uint64_t which = random_below(&state, 2);

			if (left[which]-- > 0) {
				ck_assert(portions_take(&portions, 2 * _i + (int)which, &item));
				taken_by[item] = (int)which;
			} else {
				left[which] = 0;
			}
		}
		if (round > 0)
			ck_assert_mem_eq(taken_by, before, sizeof(before));
		memcpy(before, taken_by, sizeof(before));
	}
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("portions");

	tcase_add_loop_test(tests, every_item_is_taken_once_whichever_processors_take_them, 0,
	                    (int)(sizeof(item_counts) / sizeof(item_counts[0])));
	tcase_add_test(tests, threads_on_the_same_processor_or_on_others_share_the_items_out);
	tcase_add_loop_test(tests, neighbouring_processors_do_the_same_halves_each_time, 0, PORTION_COUNT);
	return run_suite(suite_of(tests));
}
