/*
 * The choice between streaming and ordinary stores: large models try both on their own updates, and keep what was faster.
 * The host's clock says which one that is.
 */
#include "tests/unit/one_service.h"
#include "tests/unit/random_model.h"

#include <check.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/average/kernel_choice.h"
#include "tests/run_suite.h"

enum { TRIALS = KERNEL_TRIALS * STORES_COUNT };

static struct fake_trainer trainer;

static void join(uint64_t element_count, const char *profile)
{
	const struct tensor_row rows[] = { { "w", DTYPE_BF16, false, SHAPE(element_count) } };

	fake_trainer_init(&trainer, &host, "net", manifest_shard(rows, 1, 0, 1));
	trainer.profiles[0] = profile;
	host.prompt = true;
	fake_trainer_join(&trainer);
	host.prompt = false;
}

/* One update, which takes 2 ms with these stores and 3 with others. Returns what it has used. */
static const char *update(uint64_t step, const char *faster)
{
	uint64_t number = fake_trainer_push(&trainer, step, 0, true);
	const char *stores;

	ck_assert_uint_eq(host.apply_count, 1);
	stores = host.applies[0]->kernels->stores;
	fake_host_pass(&host, strcmp(stores, faster) == 0 ? 2 : 3);
	fake_host_settle(&host);
	fake_host_expect(&host, number, 0);
	return stores;
}

START_TEST(a_large_model_tries_both_kinds_of_stores_and_keeps_the_faster)
{
	static const char *const kinds[] = { "streaming", "ordinary" };
	const char *faster = kinds[_i];
	uint64_t tries = 0, step = 1, event_count;
	char said[200];

	join(KERNEL_TRIAL_ELEMENTS_MIN, "ema=constant:decay=0.5");
	(void)update(step++, faster); /* the start, which only copies */
	event_count = host.event_count + 1; /* the first update logs that the run has started */
	for (uint32_t i = 0; i < TRIALS; i++) {
		ck_assert_uint_eq(host.event_count, event_count - (i == 0));
		tries += strcmp(update(step++, faster), faster) == 0;
	}
	ck_assert_uint_eq(tries, KERNEL_TRIALS);
	snprintf(said, sizeof said,
	         "net: updates now take 2.0 ms instead of 3.0 ms, with a faster way to write memory "
	         "(%s stores). The EMA's values are not affected", faster);
	ck_assert_str_eq(host.event, said);
	for (int i = 0; i < 4; i++)
		ck_assert_str_eq(update(step++, faster), faster);
	ck_assert_uint_eq(host.event_count, event_count + 1);
}
END_TEST

/* Such updates take less time than others, whatever the stores. */
START_TEST(updates_that_keep_the_average_decide_nothing)
{
	const char *first;

	join(KERNEL_TRIAL_ELEMENTS_MIN, "ema=constant:decay=0.5,begin=1000000");
	first = update(1, "ordinary");
	for (uint64_t step = 2; step < TRIALS + 4; step++)
		ck_assert_str_eq(update(step, "ordinary"), first);
}
END_TEST

START_TEST(a_small_model_tries_nothing)
{
	join(1000, "ema=constant:decay=0.5");
	for (uint64_t step = 1; step < TRIALS + 4; step++)
		ck_assert_str_eq(update(step, "none"), kernel_best()->stores);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("service_kernels");

	tcase_add_checked_fixture(tcase, host_begin, host_end);
	tcase_add_loop_test(tcase, a_large_model_tries_both_kinds_of_stores_and_keeps_the_faster, 0, 2);
	tcase_add_test(tcase, updates_that_keep_the_average_decide_nothing);
	tcase_add_test(tcase, a_small_model_tries_nothing);
	return run_suite(suite_of(tcase));
}
