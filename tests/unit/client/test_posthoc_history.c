/*
 * Which histories show that an EMA did not continue with its own values.
 */
#include "client/stored/posthoc_history.h"

#include "tests/run_suite.h"

#define ENTRY(change, step, updates)                                                                                   \
	"{\"step\":" #step ",\"updates\":" #updates ",\"change\":\"" change "\",\"from\":\"x\"}"
#define CONTINUED ENTRY("continued", 155, 185)

static const struct {
	const char *history;
	uint64_t step;
} rows[] = {
	{NULL, 0},
	{"[]", 0},
	{"[{\"step\":", 0},
	{"[" ENTRY("seeded", 155, 155) "]", 0},
	{"[" ENTRY("seeded", 1, 1) "]", 0},
	{"[" ENTRY("seeded", 155, 1) "]", 155},
	{"[" ENTRY("rewound", 100, 100) "]", 0},
	{"[" ENTRY("started", 100, 0) "]", 100},
	{"[" ENTRY("started", 100, 0) "," ENTRY("seeded", 155, 155) "]", 0},
	{"[" CONTINUED "]", 155},
	{"[" CONTINUED "," ENTRY("seeded", 155, 155) "]", 0},
	{"[" CONTINUED "," ENTRY("seeded", 155, 1) "]", 155},
	{"[" CONTINUED "," ENTRY("schedule", 100, 100) "]", 155},
	{"[" CONTINUED "," ENTRY("rolled back", 150, 150) "]", 0},
	{"[" CONTINUED "," ENTRY("rolled back", 155, 185) "]", 155},
	{"[" CONTINUED "," ENTRY("continued", 120, 200) "]", 120},
	{"[" CONTINUED "," ENTRY("continued", 170, 200) "," ENTRY("seeded", 170, 200) "]", 155},
};

START_TEST(finds_the_earliest_step_that_nothing_has_restored)
{
	uint64_t step;

	ck_assert_int_eq(posthoc_history_break(rows[_i].history, &step), 0);
	ck_assert_uint_eq(step, rows[_i].step);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("posthoc_history");

	tcase_add_loop_test(tcase, finds_the_earliest_step_that_nothing_has_restored, 0, sizeof rows / sizeof rows[0]);
	return run_suite(suite_of(tcase));
}
