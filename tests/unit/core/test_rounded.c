/*
 * Averages that are rounded like half-precision weights: each operation against the same one spelled out here.
 */
#include "daemon/core/average/rounded.h"
#include "proto/tensor/convert.h"
#include "tests/run_suite.h"

#include <check.h>
#include <math.h>
#include <string.h>

enum { COUNT = KERNEL_CHUNK };

static const enum dtype DTYPES[] = {DTYPE_BF16, DTYPE_F16};

static float rounded(enum dtype dtype, float value)
{
	uint16_t narrow;

	convert_elements(DTYPE_F32, &value, dtype, &narrow, 1);
	convert_elements(dtype, &narrow, DTYPE_F32, &value, 1);
	return value;
}

/* One element of an update. */
static float expected(enum dtype dtype, enum schedule_form form, double decay, float s, float x)
{
	const float keep = (float)decay, take = (float)(1.0 - decay);
#define R(result) rounded(dtype, result)

	switch (form) {
	case FORM_LERP:
		return R(s + R(take * R(x - s)));
	case FORM_MUL_ADD:
		return R(R(s * keep) + R(take * x));
	case FORM_SUB:
		return R(s - R(take * R(s - x)));
	case FORM_FUSED:
		return R(take < 0.5F ? fmaf(take, x - s, s) : fmaf(take - 1, x - s, x));
	case FORM_DIVIDE:
		return R(s + R(R(x - s) / (float)(1.0 / (1.0 - decay))));
	case FORM_MUL_FUSED:
		return R(fmaf(R(take), x, R(s * keep)));
	case FORM_SUB_FUSED:
		return R(fmaf(-R(take), R(s - x), s));
	}
	return NAN;
#undef R
}

START_TEST(each_operation_is_rounded_to_the_dtype_of_the_weights)
{
	static const double DECAYS[] = {0.9999, 0.99, 0.9, 0.3, 0.0005};
	const enum dtype dtype = DTYPES[_i];
	float shadow[COUNT], value[COUNT], target[COUNT], plain[COUNT];

	for (unsigned i = 0; i < COUNT; i++) {
		shadow[i] = rounded(dtype, sinf((float)i) * ldexpf(1, (int)(i % 30) - 20));
		value[i] = rounded(dtype, shadow[i] * (1 + 0.3F * cosf((float)i)));
	}
	for (enum schedule_form form = 0; form <= FORM_LAST; form++) {
		for (unsigned d = 0; d < sizeof(DECAYS) / sizeof(DECAYS[0]); d++) {
			const struct rounded_update update = {kernel_best(), dtype, form, DECAYS[d]};
			struct kernel_lanes drift = {{0}}, squares = {{0}}, plain_drift = {{0}}, plain_squares = {{0}};
			const size_t count = COUNT - 7 * d;

			rounded_update(&update, target, shadow, value, count, 3, &drift, &squares);
			for (size_t i = 0; i < count; i++)
				ck_assert_msg(target[i] == expected(dtype, form, DECAYS[d], shadow[i], value[i]),
					      "form %d, decay %g, element %zu: %a", form, DECAYS[d], i, (double)target[i]);
			kernel_best()->update_f32[form](plain, shadow, value, count, 3, DECAYS[d], &plain_drift, &plain_squares);
			ck_assert_mem_eq(&drift, &plain_drift, sizeof(drift));
			ck_assert_mem_eq(&squares, &plain_squares, sizeof(squares));
		}
	}
}
END_TEST

START_TEST(only_half_precision_weights_are_meant)
{
	struct schedule schedule;
	struct reason reason;

	ck_assert_int_eq(schedule_parse("yolo:precision=model", &schedule, &reason), 0);
	for (enum dtype dtype = 0; dtype < DTYPE_COUNT; dtype++)
		ck_assert_int_eq(rounded_is(&schedule, dtype), dtype == DTYPE_F16 || dtype == DTYPE_BF16);
	ck_assert_int_eq(schedule_parse("yolo", &schedule, &reason), 0);
	ck_assert(!rounded_is(&schedule, DTYPE_BF16));
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("rounded");

	tcase_add_loop_test(tests, each_operation_is_rounded_to_the_dtype_of_the_weights, 0, 2);
	tcase_add_test(tests, only_half_precision_weights_are_meant);
	return run_suite(suite_of(tests));
}
