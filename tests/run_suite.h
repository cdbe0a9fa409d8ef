/*
 * What every test program has, and the end of its main.
 */
#pragma once

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>

/* How many items an array has. */
#define COUNT(array) ((int)(sizeof(array) / sizeof((array)[0])))

/* Says that the running test cannot run here, which then returns. Check knows no skips: tests/run.py counts these lines. */
static inline void test_skip(const char *why)
{
	printf("\nSKIPPED %s: %s\n", tcase_name(), why);
	(void)fflush(stdout);
}

/* A suite of these test cases. */
#define suite_of(...) suite_make((TCase *[]){__VA_ARGS__, NULL})

static inline Suite *suite_make(TCase *const *cases)
{
	Suite *suite = suite_create(program_invocation_short_name);

	while (*cases)
		suite_add_tcase(suite, *cases++);
	return suite;
}

/* Runs the tests of a suite, and frees it. CK_NOFORK: in this process. The exit status: EXIT_FAILURE if a test failed. */
static inline int run_suite_as(Suite *suite, enum fork_status fork_status)
{
	SRunner *runner = srunner_create(suite);
	int failed;

	srunner_set_fork_status(runner, fork_status);
	srunner_run_all(runner, CK_ENV);
	failed = srunner_ntests_failed(runner);
	srunner_free(runner);
	return failed == 0 ? EXIT_SUCCESS : EXIT_FAILURE;
}

/* The same, each test in a process of its own, unless the environment's CK_FORK says otherwise. */
static inline int run_suite(Suite *suite)
{
	return run_suite_as(suite, CK_FORK_GETENV);
}
