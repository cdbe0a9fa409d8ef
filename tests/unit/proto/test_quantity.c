/* Counts, sizes and times: every spelling of one value, and what is none. */
#include "proto/util/quantity.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <string.h>

#define GIBI (UINT64_C(1) << 30)

static const struct {
	enum quantity kind;
	const char *text;
	uint64_t value;
} right[] = {
	{ QUANTITY_BYTES, "8G", 8 * GIBI },
	{ QUANTITY_BYTES, "8GB", 8 * GIBI },
	{ QUANTITY_BYTES, "8GiB", 8 * GIBI },
	{ QUANTITY_BYTES, "8 gb ", 8 * GIBI },
	{ QUANTITY_BYTES, "8Gi", 8 * GIBI },
	{ QUANTITY_BYTES, "1.5G", 3 * GIBI / 2 },
	{ QUANTITY_BYTES, ".5 GiB", GIBI / 2 },
	{ QUANTITY_BYTES, "10m", 10 << 20 },
	{ QUANTITY_BYTES, "1e6", 1000000 },
	{ QUANTITY_BYTES, "0.3K", 308 }, /* a part of a byte is one */
	{ QUANTITY_BYTES, "18446744073709551615", UINT64_MAX },
	{ QUANTITY_TIME_MS, "90", 90000 },
	{ QUANTITY_TIME_MS, "0.5", 500 },
	{ QUANTITY_TIME_MS, "10m", 600000 },
	{ QUANTITY_TIME_MS, "10min", 600000 },
	{ QUANTITY_TIME_MS, "1h30min", 5400000 },
	{ QUANTITY_TIME_MS, "1h 30m 5s", 5405000 },
	{ QUANTITY_TIME_MS, "1.5 hours", 5400000 },
	{ QUANTITY_TIME_MS, "2 weeks", 14 * UINT64_C(86400000) },
	{ QUANTITY_TIME_MS, "0.1ms", 1 },
	{ QUANTITY_COUNT, "100000", 100000 },
	{ QUANTITY_COUNT, "1e5", 100000 },
	{ QUANTITY_COUNT, "2.5E+3", 2500 },
	{ QUANTITY_COUNT, "2.500e+03", 2500 },
	{ QUANTITY_COUNT, "9223372036854775807", INT64_MAX },
};

START_TEST(reads_every_spelling)
{
	uint64_t value = 0;

	ck_assert_int_eq(quantity_parse(right[_i].kind, right[_i].text, &value), 0);
	ck_assert_uint_eq(value, right[_i].value);
}
END_TEST

static const struct {
	enum quantity kind;
	const char *text;
	int error;
} wrong[] = {
	{ QUANTITY_BYTES, "", -EINVAL },
	{ QUANTITY_BYTES, "G", -EINVAL },
	{ QUANTITY_BYTES, "8X", -EINVAL },
	{ QUANTITY_BYTES, "8G 5M", -EINVAL },
	{ QUANTITY_BYTES, "1,5G", -EINVAL },
	{ QUANTITY_BYTES, "-1", -EINVAL },
	{ QUANTITY_BYTES, "1.2.3", -EINVAL },
	{ QUANTITY_BYTES, "0x10", -EINVAL },
	{ QUANTITY_BYTES, "18446744073709551616", -ERANGE },
	{ QUANTITY_BYTES, "16777216T", -ERANGE },
	{ QUANTITY_BYTES, "1e30", -ERANGE },
	{ QUANTITY_TIME_MS, "1h30", -EINVAL }, /* minutes or seconds? */
	{ QUANTITY_TIME_MS, "1:30", -EINVAL },
	{ QUANTITY_TIME_MS, "soon", -EINVAL },
	{ QUANTITY_TIME_MS, "nan", -EINVAL },
	{ QUANTITY_COUNT, "1.5", -EINVAL },
	{ QUANTITY_COUNT, "10k", -EINVAL }, /* 10000 or 10240? */
	{ QUANTITY_COUNT, "1e", -EINVAL },
	{ QUANTITY_COUNT, "10.000", -EINVAL }, /* ten thousand? */
};

START_TEST(refuses_what_is_none)
{
	uint64_t value = 7;

	ck_assert_int_eq(quantity_parse(wrong[_i].kind, wrong[_i].text, &value), wrong[_i].error);
	ck_assert_uint_eq(value, 7);
}
END_TEST

START_TEST(a_comma_in_a_number_is_named)
{
	ck_assert_uint_gt(strlen(quantity_hint("0,9999")), 0);
	ck_assert_uint_gt(strlen(quantity_hint("10,000")), 0);
	ck_assert_str_eq(quantity_hint("decay=0.5,tau=3"), "");
	ck_assert_str_eq(quantity_hint(",5"), "");
	ck_assert_uint_gt(strlen(quantity_hint("1.000")), 0);
	ck_assert_uint_gt(strlen(quantity_hint("16.384")), 0);
	ck_assert_str_eq(quantity_hint("0.000"), "");
	ck_assert_str_eq(quantity_hint("1.5"), "");
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("quantity");

	tcase_add_loop_test(tests, reads_every_spelling, 0, sizeof right / sizeof right[0]);
	tcase_add_loop_test(tests, refuses_what_is_none, 0, sizeof wrong / sizeof wrong[0]);
	tcase_add_test(tests, a_comma_in_a_number_is_named);
	return run_suite(suite_of(tests));
}
