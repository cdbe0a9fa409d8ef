/*
 * How many CPUs the daemon may take: those that others leave, within its affinity and its quota.
 */
#include "daemon/io/idle_cpus.h"

#include <check.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "tests/run_suite.h"

enum { SECOND_US = 1000000, TENTH_US = SECOND_US / 10 };

/* In tenths of a CPU, but for the quota and the result. */
static const struct row {
	uint64_t idle, own, quota, group;
	uint32_t count;
} rows[] = {
	{110, 40, UINT64_MAX, 0, 14}, /* 16 CPUs, of which the trainer has one */
	{20, 40, UINT64_MAX, 0, 5},   /* ten busy data loaders */
	{0, 80, UINT64_MAX, 0, 7},    /* the daemon competes with others, so it gives a CPU up */
	{0, 0, UINT64_MAX, 0, 0},     /* nothing is left */
	{1000, 40, 16, 50, 14},       /* a container on a large host */
	{1000, 40, 16, 150, 4},       /* its loaders use up the quota */
	{1000, 40, 16, 170, 3},       /* a burst beyond it */
	{20, 40, 16, 50, 5},          /* other containers keep the host busy */
};

static struct cpu_sample sample_after(const struct row *row, uint64_t seconds)
{
	const uint64_t tenth_us = seconds * TENTH_US;

	return (struct cpu_sample){
		.monotonic_us = seconds * SECOND_US,
		.idle_us = 1 + row->idle * tenth_us,
		.own_us = row->own * tenth_us,
		.quota = {row->quota, row->group * tenth_us},
	};
}

START_TEST(the_count_is_what_others_leave)
{
	const struct cpu_sample before = sample_after(&rows[_i], 5), after = sample_after(&rows[_i], 7);

	ck_assert_uint_eq(idle_cpus_between(&before, &after), rows[_i].count);
}
END_TEST

START_TEST(no_cpu_counts_as_idle_if_a_counter_is_unknown)
{
	const struct row row = {1000, 40, 16, 50, 14};
	struct cpu_sample before = sample_after(&row, 5), after = sample_after(&row, 7);

	before.idle_us = 0;
	ck_assert_uint_eq(idle_cpus_between(&before, &after), 0);
	before = sample_after(&row, 5);
	before.quota.used_us = after.quota.used_us = UINT64_MAX;
	ck_assert_uint_eq(idle_cpus_between(&before, &after), 0);
}
END_TEST

START_TEST(only_the_cpus_of_the_affinity_count)
{
	char path[] = "/tmp/emad-stat-XXXXXX";
	const int fd = mkstemp(path);
	cpu_set_t cpus;

	ck_assert_int_gt(dprintf(fd, "cpu  1 1 1 9000 9000 1\ncpu0 1 1 1 100 200 1\ncpu1 1 1 1 1000 1000 1\n"
				     "cpu12 1 1 1 400 0 1\ncpu5000 1 1 1 900 0 1\nintr 12 1 1 1 1 1\n"),
			 0);
	close(fd);
	CPU_ZERO(&cpus);
	CPU_SET(0, &cpus);
	CPU_SET(12, &cpus);
	ck_assert_uint_eq(idle_cpus_read_us(path, &cpus), 700 * (uint64_t)(SECOND_US / sysconf(_SC_CLK_TCK)));
	ck_assert_int_eq(unlink(path), 0);
	ck_assert_uint_eq(idle_cpus_read_us(path, &cpus), 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("idle_cpus");

	tcase_add_loop_test(tcase, the_count_is_what_others_leave, 0, COUNT(rows));
	tcase_add_test(tcase, no_cpu_counts_as_idle_if_a_counter_is_unknown);
	tcase_add_test(tcase, only_the_cpus_of_the_affinity_count);
	return run_suite(suite_of(tcase));
}
