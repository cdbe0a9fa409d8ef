/*
 * Inference engines of a model: what they may be called, how many there are, and when they are forgotten.
 */
#include "daemon/core/model/engines.h"

#include <check.h>
#include <stdio.h>
#include <string.h>

#include "proto/wire/message.h"
#include "tests/run_suite.h"

static struct engines engines;

static int note(const char *place, uint64_t step, uint64_t now_ms)
{
	return engines_note(&engines, text_of(place), &step, now_ms, NULL);
}

static void setup(void)
{
	engines.count = 0;
}

START_TEST(nothing_but_a_host_and_a_port_is_kept)
{
	static const char *const wrong[] = {
		"", "http://gpu1:30000", "user:password@gpu1:30000", "gpu1:30000/pull?key=secret", "gpu1 30000", "gpu1\n", "gpu\xc3\xa9:1",
	};
	struct reason reason = { "" };
	char long_name[2 * ENGINE_NAME_BYTES_MAX] = "";

	for (size_t i = 0; i < sizeof wrong / sizeof wrong[0]; i++) {
		ck_assert_int_eq(engines_note(&engines, text_of(wrong[i]), NULL, 0, &reason), STATUS_EARGUMENT);
		ck_assert_ptr_null(strstr(reason.text, "password"));
	}
	ck_assert_int_eq(engines_note(&engines, (struct text){ "gpu\0:1", 6 }, NULL, 0, NULL), STATUS_EARGUMENT);
	ck_assert_uint_eq(engines.count, 0);
	memset(long_name, 'x', sizeof long_name - 1);
	ck_assert_int_eq(note(long_name, 1, 0), 0);
	ck_assert_uint_eq(strlen(engines.items[0].name), ENGINE_NAME_BYTES_MAX);
	ck_assert_int_eq(note("[fd00::1]:30000", 1, 0), 0);
	ck_assert_str_eq(engines.items[1].name, "[fd00::1]:30000");
}
END_TEST

START_TEST(the_number_of_engines_is_limited_and_a_silent_one_makes_room)
{
	char name[32];

	for (int i = 0; i < ENGINE_COUNT_MAX; i++) {
		snprintf(name, sizeof name, "gpu%d:30000", i);
		ck_assert_int_eq(note(name, 1, (uint64_t)i), 0);
	}
	ck_assert_int_eq(note("more:30000", 1, 100), STATUS_ELIMIT);
	/* An engine that is known already keeps its place. */
	ck_assert_int_eq(note("gpu0:30000", 7, ENGINE_FORGET_MS), 0);
	ck_assert_uint_eq(engines.items[0].step, 7);
	engines_sweep(&engines, ENGINE_FORGET_MS + 1);
	ck_assert_uint_eq(engines.count, ENGINE_COUNT_MAX - 1);
	ck_assert_str_eq(engines.items[1].name, "gpu2:30000");
	ck_assert_int_eq(note("more:30000", 1, ENGINE_FORGET_MS), 0);
	engines_sweep(&engines, 2 * ENGINE_FORGET_MS);
	ck_assert_uint_eq(engines.count, 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("engines");

	tcase_add_checked_fixture(tcase, setup, NULL);
	tcase_add_test(tcase, nothing_but_a_host_and_a_port_is_kept);
	tcase_add_test(tcase, the_number_of_engines_is_limited_and_a_silent_one_makes_room);
	return run_suite(suite_of(tcase));
}
