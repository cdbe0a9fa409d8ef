/*
 * Snapshots with weights: whole ones are calls, and others are parts of calls.
 */
#include "proto/schedule/schedule.h"
#include "tests/run_suite.h"
#include "tests/unit/parsed_schedule.h"

#include <check.h>
#include <math.h>

static const char *const SCHEDULES[] = {
	"constant", "constant:decay=0", "constant:decay=1", "constant:decay=0.5,cadence=7", "yolo", "timm:warmup=1,after=20",
	"diffusers:after=7", "ema-pytorch", "ema-pytorch:after=3,every=4,cadence=3", "ema-pytorch-karras", "k-diffusion:gamma=10",
	"half-life:interval=5,start=100", "torchtitan:every=3,start=50", "swa", "swa:interval=7", "averaged-model",
	"mmengine:interval=4", "mmdet-exp:cadence=2", "keras", "lightning:every=6,start=30", "fairseq:every=3,start=11",
	"linear:total=100", "cosine:total=100", "ultralytics", "optax", "optax:debias=0", "paddle", "bema", "power", "edm",
};

START_TEST(a_weight_that_is_whole_is_so_many_calls)
{
	for (size_t i = 0; i < COUNT(SCHEDULES); i++) {
		struct schedule schedule = parsed(SCHEDULES[i]);
		struct schedule_state state = {0}, weighted = {0};
		uint64_t step = 0;

		for (uint64_t count = 1; count < 40; count += 3) {
			struct schedule_gap gap = {.call_count = count, .step = step + count, .step_previous = step, .stride = 1};
			struct schedule_result expected = schedule_advance(&schedule, &state, &gap), result;

			gap.weight = (double)count;
			result = schedule_advance(&schedule, &weighted, &gap);
			ck_assert_msg(result.action == expected.action && fabs(result.decay - expected.decay) < 1e-14,
				      "%s: %.17g, %.17g", SCHEDULES[i], result.decay, expected.decay);
			step += count;
		}
	}
}
END_TEST

/* While the model's weights stand still, one call equals several whose weights add up to 1. */
START_TEST(parts_of_a_call_are_the_call)
{
	static const double PARTS[] = {.1, .2, .4, .1, 1.7, .25, .25, 3, .5, .5};

	for (size_t i = 0; i < COUNT(SCHEDULES); i++) {
		struct schedule schedule = parsed(SCHEDULES[i]);
		struct schedule_state state = {0}, whole = {0};
		double product = 1;

		if (schedule.kind->uses_step)
			continue;
		for (uint64_t p = 0; p < COUNT(PARTS); p++)
			product *= schedule_advance(&schedule, &state, &(struct schedule_gap){
				.call_count = 1, .step = p + 1, .step_previous = p, .stride = 1, .weight = PARTS[p]}).decay;
		ck_assert_double_eq_tol(product, schedule_advance(&schedule, &whole, &(struct schedule_gap){
			.call_count = 7, .step = 7}).decay, 1e-14);
		ck_assert_double_eq(schedule_calls_total(state.calls), 7);
		ck_assert_double_eq_tol(state.decay_rest, whole.decay_rest, 1e-14);
	}
}
END_TEST

START_TEST(a_mean_is_by_the_weights_however_small)
{
	static const char *const MEANS[] = {"swa", "power:gamma=0"};
	const struct schedule power = parsed("power:gamma=1");

	for (size_t i = 0; i < COUNT(MEANS); i++) {
		struct schedule schedule = parsed(MEANS[i]);
		struct schedule_state state = {0}, steep = {0};
		double total = 0;

		for (uint64_t n = 1; n < 100; n++) {
			const double weight = 1e-12 * (double)(n * n % 17 + 1) / 7;
			const struct schedule_gap gap = {.call_count = 1, .step = n, .step_previous = n - 1, .stride = 5, .weight = weight};
			const double expected = total / (total + weight);

			ck_assert_double_eq_tol(schedule_advance(&schedule, &state, &gap).decay, expected, 1e-14);
			ck_assert_double_eq_tol(schedule_advance(&power, &steep, &gap).decay, expected * expected, 1e-14);
			ck_assert_uint_eq(state.updates, n);
			total += weight;
		}
	}
}
END_TEST

START_TEST(steps_count_again_behind_a_weight)
{
	struct schedule schedule = parsed("swa"), power = parsed("power:gamma=0"), constant = parsed("constant:decay=0.25");
	struct schedule_state mean = {0}, stretch = {0}, average = {0};
	const struct schedule_gap weighted = {.call_count = 1, .step = 1, .stride = 1, .weight = 1.5};
	const struct schedule_gap plain = {.call_count = 2, .step = 3, .step_previous = 1};

	schedule_advance(&schedule, &mean, &weighted);
	schedule_advance(&power, &stretch, &weighted);
	ck_assert_double_eq_tol(schedule_advance(&constant, &average, &weighted).decay, .125, 1e-15);
	ck_assert_double_eq_tol(schedule_advance(&schedule, &mean, &plain).decay, 1.5 / 3.5, 1e-15);
	ck_assert_double_eq_tol(schedule_advance(&power, &stretch, &plain).decay, 1.5 / 3.5, 1e-15);
	ck_assert_double_eq_tol(schedule_advance(&constant, &average, &plain).decay, .0625, 1e-15);
	ck_assert_double_eq(schedule_calls_total(average.calls), 3.5);
	ck_assert_uint_eq(average.updates, 4);
}
END_TEST

START_TEST(up_to_begin_weights_count_nothing)
{
	struct schedule schedule = parsed("swa:begin=2");
	struct schedule_state state = {0};

	for (uint64_t step = 1; step <= 4; step++) {
		const struct schedule_gap gap = {.call_count = 1, .step = step, .step_previous = step - 1, .stride = 1, .weight = .5};

		ck_assert_double_eq(schedule_advance(&schedule, &state, &gap).decay, step == 4 ? .5 : 0);
	}
}
END_TEST

/* The count comes from memory or files, which may hold anything. */
START_TEST(any_number_of_calls_can_be_gone_on_from)
{
	static const uint64_t CALLS[] = {UINT64_MAX, UINT64_C(1) << 63, UINT64_C(0x7ff0000000000000) | UINT64_C(1) << 63, INT64_MAX};

	for (size_t i = 0; i < COUNT(SCHEDULES) * COUNT(CALLS); i++) {
		struct schedule schedule = parsed(SCHEDULES[i / COUNT(CALLS)]);
		struct schedule_state state = {.calls = CALLS[i % COUNT(CALLS)], .updates = 5, .decay_rest = 1};

		for (uint64_t step = 1; step < 4; step++) {
			const struct schedule_gap gap = {
				.call_count = 1, .step = step, .step_previous = step - 1, .stride = 1, .weight = step == 2 ? 1e3 : 0};
			const double decay = schedule_advance(&schedule, &state, &gap).decay;

			ck_assert(decay >= 0 && decay <= 1 && state.decay_rest >= 0 && state.decay_rest <= 1);
		}
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("schedule_weight");

	tcase_add_test(tcase, a_weight_that_is_whole_is_so_many_calls);
	tcase_add_test(tcase, parts_of_a_call_are_the_call);
	tcase_add_test(tcase, a_mean_is_by_the_weights_however_small);
	tcase_add_test(tcase, steps_count_again_behind_a_weight);
	tcase_add_test(tcase, up_to_begin_weights_count_nothing);
	tcase_add_test(tcase, any_number_of_calls_can_be_gone_on_from);
	return run_suite(suite_of(tcase));
}
