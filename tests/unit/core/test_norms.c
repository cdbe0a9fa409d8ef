/*
 * The norms of the latest snapshots: which steps are known, and for how long.
 */
#include "daemon/core/model/update/norms.h"

#include <check.h>
#include <math.h>

#include "daemon/core/average/apply.h"
#include "tests/run_suite.h"

static struct norms norms;

static void setup(void)
{
	ck_assert_int_eq(norms_init(&norms, 3), 0);
}

static void teardown(void)
{
	norms_finish(&norms);
}

/* The first tensor has the step as its norm, and the others were not averaged. */
static void add(uint64_t step)
{
	const struct tensor_result results[] = {
		{.value_squares = (double)(step * step), .drift_squares = {1}},
		{.value_squares = SQUARES_UNKNOWN, .drift_squares = {1}},
		{.value_squares = 1},
	};

	norms_add(&norms, step, results);
}

START_TEST(the_latest_steps_are_known_and_no_others)
{
	const uint64_t last_step = 5 * (uint64_t)norms.capacity;

	for (uint64_t step = 2; step <= last_step; step += 2)
		add(step);
	for (uint64_t step = 0; step <= last_step + 2; step++) {
		const float *found = norms_find(&norms, step);
		const bool is_kept =
			step % 2 == 0 && step <= last_step && last_step - step < 2 * (uint64_t)norms.capacity;

		ck_assert(is_kept ? found && found[0] == (float)step && isnan(found[1]) && isnan(found[2]) : !found);
	}
}
END_TEST

START_TEST(cleared_steps_stay_unknown)
{
	add(1);
	add(2);
	norms_clear(&norms);
	add(1);
	ck_assert_ptr_nonnull(norms_find(&norms, 1));
	ck_assert_ptr_null(norms_find(&norms, 2));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("norms");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, the_latest_steps_are_known_and_no_others);
	tcase_add_test(tcase, cleared_steps_stay_unknown);
	return run_suite(suite_of(tcase));
}
