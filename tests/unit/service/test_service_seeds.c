/*
 * Snapshots that are an average themselves: one profile takes it as it is, with its counter, and the others stay.
 */
#include "tests/unit/one_ranks.h"

#include "tests/run_suite.h"

#include <check.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

static void teardown(void)
{
	ranks_finish();
	fake_host_finish(&host);
}

static void joined(uint32_t count, const char *first, const char *second)
{
	ranks_make(count, first);
	for (uint32_t r = 0; r < count; r++) {
		trainers[r].profiles[1] = second;
		trainers[r].profile_count = second ? 2 : 1;
		fake_trainer_join(&trainers[r]);
	}
}

/* Every rank pushes; returns the last rank's answer. profile: whose average is given, NULL for an ordinary snapshot. */
static const struct fake_reply *push(uint64_t step, float value, const char *profile, uint64_t updates)
{
	uint64_t number = 0;

	for (uint32_t r = 0; r < world; r++) {
		const struct fake_push what = { .step = step, .waits = true, .profile = profile, .updates = updates };

		fake_trainer_fill(&trainers[r], 0, value);
		number = fake_trainer_push_with(&trainers[r], &what);
	}
	return fake_host_expect(&host, number, 0);
}

START_TEST(a_given_average_replaces_that_of_one_profile_alone)
{
	const struct fake_reply *answer;
	const struct fake_reply *view;
	char *text;

	joined(1 + (uint32_t)_i, "ema=constant:decay=0.5", "slow=constant:decay=0.75");
	push(10, 16, NULL, 0);
	push(11, 0, NULL, 0);
	answer = push(12, 100, "slow", 5000);
	ck_assert_str_eq(answer->outcome, "applied");
	ck_assert_uint_eq(answer->reply.calls, 1);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 8);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 100);
	ck_assert_uint_eq(newest()->profiles[0].updates, 1);
	ck_assert_uint_eq(newest()->profiles[1].updates, 5000);
	ck_assert_uint_eq(newest()->step, 12);
	view = fake_host_expect(&host, fake_view(&host, 901, "net", "slow", 0, 0), 0);
	text = fake_metadata(&host, view, "emad.history");
	ck_assert_str_eq(text, "[{\"step\":12,\"updates\":5000,\"change\":\"seeded\"}]");
	free(text);
	fake_host_gone(&host, 901);
	answer = push(13, 0, NULL, 0);
	ck_assert_uint_eq(answer->reply.calls, 1);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 4);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 75);
	ck_assert_uint_eq(newest()->profiles[1].updates, 5001);
	ck_assert_uint_eq(service_counters(host.service)->calls_skipped, 0);
}
END_TEST

START_TEST(a_model_can_start_with_a_given_average)
{
	joined(1, "ema=yolo", "slow=constant:decay=0.75");
	ck_assert_str_eq(push(70000, 100, "ema", 20000)->outcome, "started");
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 100);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 100);
	ck_assert_uint_eq(newest()->profiles[0].updates, 20000);
	ck_assert_uint_eq(newest()->profiles[1].updates, 0);
	push(70001, 0, NULL, 0);
	/* The warm-up goes on where it was. */
	ck_assert_double_eq(newest()->profiles[0].decay, 0.9999 * (1 - exp(-20001 / 2000.0)));
	ck_assert_uint_eq(newest()->profiles[0].updates, 20001);
}
END_TEST

START_TEST(each_profile_may_be_given_an_average_of_its_own)
{
	joined(1, "ema=constant:decay=0.5", "slow=constant:decay=0.75");
	push(10, 1, "ema", 3);
	/* The other profile may be given an average of the same step. */
	ck_assert_str_eq(push(10, 2, "slow", 4)->outcome, "applied");
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 1);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 2);
	ck_assert_uint_eq(newest()->profiles[0].updates, 3);
	ck_assert_uint_eq(newest()->profiles[1].updates, 4);
	ck_assert_uint_eq(push(11, 0, NULL, 0)->reply.calls, 1);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 0.5F);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 1.5F);
}
END_TEST

START_TEST(the_step_of_a_given_average_may_be_older_or_far_ahead)
{
	joined(1, "ema=constant:decay=0.5", NULL);
	push(1000, 1, NULL, 0);
	ck_assert_str_eq(push(500, 8, "ema", 400)->outcome, "applied");
	/* The model does not go back to step 500: the given average counts as one of step 1000. */
	ck_assert_uint_eq(newest()->step, 1000);
	ck_assert_uint_eq(push(1001, 0, NULL, 0)->reply.calls, 1);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 4);
	/* A given average may be any number of steps ahead, because no schedule is called for it. */
	ck_assert_uint_eq(push(UINT64_C(1) << 50, 8, "ema", 400)->reply.calls, 1);
	ck_assert_uint_eq(push((UINT64_C(1) << 50) + 1, 0, NULL, 0)->reply.calls, 1);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 4);
	ck_assert_uint_eq(newest()->updates, 401);
}
END_TEST

START_TEST(an_average_that_is_debiased_goes_on_with_its_weight)
{
	joined(1, "ema=optax:decay=0.5", NULL);
	push(100, 8, "ema", 3);
	push(101, 0, NULL, 0);
	/* 8 is the average divided by 1 - 0.5^3; then 0.5 * that * 8 / (1 - 0.5^4). */
	ck_assert_float_eq_tol(fake_average(&host, "net", "ema"), 0.5F * 0.875F * 8 / 0.9375F, 1e-6F);
	ck_assert_uint_eq(newest()->updates, 4);
}
END_TEST

START_TEST(entries_that_are_not_averaged_take_the_values_of_a_given_average)
{
	joined(1, "ema=constant:decay=0.5;freeze=w", "other=constant;copy=w");
	push(10, 1, NULL, 0);
	push(11, 2, NULL, 0);
	push(12, 3, "ema", 7);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 3);
	ck_assert_float_eq(fake_average(&host, "net", "other"), 2);
}
END_TEST

START_TEST(a_given_average_that_makes_no_sense_is_refused)
{
	struct request request = { .operation = OP_PUSH };

	joined(1, "ema=constant:decay=0.5", NULL);
	push(10, 1, NULL, 0);
	for (int i = 0; i < 2; i++) {
		const struct fake_push what = { .step = 11, .profile = i ? "e/ma" : "emma", .updates = 3 };

		says(fake_host_expect(&host, fake_trainer_push_with(&trainers[0], &what),
		                      i ? STATUS_ENAME : STATUS_ENOPROFILE)
		             ->error,
		     i ? "name" : "has no profile 'emma'");
	}
	request_set(&request, model, text_of("net"));
	request_set(&request, rank, 0);
	request_set(&request, epoch, trainers[0].epoch);
	request_set(&request, client, trainers[0].client);
	request_set(&request, sequence, ++trainers[0].sequence);
	request_set(&request, step, 11);
	request_set(&request, stage, 0);
	request_set(&request, updates, 5);
	says(fake_host_expect(&host, fake_host_ask(&host, 2000, &request, NULL, 0), STATUS_EARGUMENT)->error,
	     "name the profile");
	ck_assert_str_eq(push(11, 3, NULL, 0)->outcome, "applied");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 2);
}
END_TEST

enum { CONTRADICTION_COUNT = 5 };

START_TEST(ranks_that_contradict_one_another_are_refused)
{
	static const struct {
		const char *profiles[2];
		double weights[2];
		const char *why;
	} CASES[CONTRADICTION_COUNT] = {
		{ { NULL, "slow" }, { 0 }, "the ranks did not all load the same EMA at this step" },
		{ { "ema", NULL }, { 0 }, "the ranks did not all load the same EMA at this step" },
		{ { "ema", "slow" }, { 0 }, "the ranks did not all load the same EMA at this step" },
		{ { NULL }, { 0.5, 0.6 }, "the ranks passed different values of weight=, which" },
		{ { NULL }, { 0, 0.6 }, "the ranks passed different values of weight=, which" },
	};
	uint64_t numbers[2];

	joined(2, "ema=constant:decay=0.5", "slow=constant:decay=0.75");
	push(10, 16, NULL, 0);
	for (uint32_t r = 0; r < 2; r++) {
		const struct fake_push pushed = {
			.step = 11, .waits = true, .profile = CASES[_i].profiles[r], .updates = 5, .weight = CASES[_i].weights[r],
		};

		fake_trainer_fill(&trainers[r], 0, 100);
		numbers[r] = fake_trainer_push_with(&trainers[r], &pushed);
	}
	for (uint32_t r = 0; r < 2; r++) {
		ck_assert_str_eq(fake_host_expect(&host, numbers[r], 0)->outcome, "incomplete");
		says(fake_host_expect(&host, numbers[r], 0)->refusal, CASES[_i].why);
	}
	ck_assert_uint_eq(newest()->step, 10);
	ck_assert_str_eq(push(11, 0, NULL, 0)->outcome, "applied");
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 8);
}
END_TEST

START_TEST(a_given_average_is_guarded_like_a_snapshot)
{
	joined(1, "ema=constant:decay=0.5", "slow=constant:decay=0.75");
	push(10, 16, NULL, 0);
	ck_assert_str_eq(push(11, NAN, "slow", 5)->outcome, "nonfinite");
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 16);
	ck_assert_uint_eq(newest()->profiles[1].updates, 0);
	trainers[0].guards = "norm_jump=0.1,nonfinite=apply";
	fake_trainer_join(&trainers[0]);
	/* The norm guard does not look at an average that was made elsewhere. */
	ck_assert_str_eq(push(12, 1000, "slow", 5)->outcome, "applied");
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 1000);
	ck_assert_str_eq(push(13, NAN, "slow", 5)->outcome, "applied");
	ck_assert_uint_eq(newest()->profiles[0].nonfinite, 0);
	ck_assert_uint_eq(newest()->profiles[1].nonfinite, 1);
}
END_TEST

START_TEST(metadata_stays_with_its_version_alone)
{
	const struct fake_push with = { .step = 11, .waits = true, .metadata = "{ \"epoch\": 3, \"lr\": 0.5 }" };
	const struct fake_push bad = { .step = 12, .metadata = "[1]" };
	const struct fake_reply *view;
	char *text, long_text[METADATA_BYTES_MAX + 2];
	struct fake_push long_push = { .step = 12, .metadata = long_text };

	joined(1, "ema=constant:decay=0.5", "slow=constant:decay=0.75");
	push(10, 16, NULL, 0);
	fake_host_expect(&host, fake_trainer_push_with(&trainers[0], &with), 0);
	for (int i = 0; i < 2; i++) {
		view = fake_host_expect(&host, fake_view(&host, 901, "net", i ? "slow" : "ema", 0, 0), 0);
		text = fake_metadata(&host, view, "emad.metadata");
		ck_assert_str_eq(text, "{\"epoch\":3,\"lr\":0.5}");
		free(text);
		fake_host_gone(&host, 901);
	}
	says(fake_host_expect(&host, fake_trainer_push_with(&trainers[0], &bad), STATUS_EARGUMENT)->error,
	     "must be a JSON object");
	memset(long_text, ' ', sizeof long_text);
	long_text[0] = '{';
	long_text[sizeof long_text - 2] = '}';
	long_text[sizeof long_text - 1] = '\0';
	fake_host_expect(&host, fake_trainer_push_with(&trainers[0], &long_push), STATUS_ELIMIT);
	push(12, 0, NULL, 0);
	view = fake_host_expect(&host, fake_view(&host, 901, "net", NULL, 0, 0), 0);
	ck_assert_ptr_null(fake_metadata(&host, view, "emad.metadata"));
	fake_host_gone(&host, 901);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("seeds");

	tcase_add_checked_fixture(tcase, host_begin, teardown);
	tcase_add_loop_test(tcase, a_given_average_replaces_that_of_one_profile_alone, 0, 2);
	tcase_add_test(tcase, a_model_can_start_with_a_given_average);
	tcase_add_test(tcase, each_profile_may_be_given_an_average_of_its_own);
	tcase_add_test(tcase, the_step_of_a_given_average_may_be_older_or_far_ahead);
	tcase_add_test(tcase, an_average_that_is_debiased_goes_on_with_its_weight);
	tcase_add_test(tcase, entries_that_are_not_averaged_take_the_values_of_a_given_average);
	tcase_add_test(tcase, a_given_average_that_makes_no_sense_is_refused);
	tcase_add_loop_test(tcase, ranks_that_contradict_one_another_are_refused, 0, CONTRADICTION_COUNT);
	tcase_add_test(tcase, a_given_average_is_guarded_like_a_snapshot);
	tcase_add_test(tcase, metadata_stays_with_its_version_alone);
	return run_suite(suite_of(tcase));
}
