/*
 * CPU quotas of cgroup v1 and v2, in a directory that looks like the kernel's.
 */
#include "proto/system/memory_group.h"

#include <check.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "tests/directory_remove.h"
#include "tests/run_suite.h"

static const struct row {
	const char *process;
	uint64_t cpu_count;
	const char *files[2][2];
} rows[] = {
	{"0::/job\n", 4, {{"job/cpu.max", "400000 100000"}}},
	{"0::/job\n", 2, {{"job/cpu.max", "400000 100000"}, {"cpu.max", "125000 50000"}}},
	{"0::/\n", 1, {{"cpu.max", "10000 100000"}}},
	{"0::/job\n", UINT64_MAX, {{"job/cpu.max", "max 100000"}}},
	{"0::/job\n", UINT64_MAX, {{"job/cpu.max", "100000 0"}}},
	{"3:cpuacct,cpu:/job\n0::/\n",
	 3,
	 {{"cpu/job/cpu.cfs_quota_us", "30000"}, {"cpu/job/cpu.cfs_period_us", "10000"}}},
	{"3:cpu:/job\n", UINT64_MAX, {{"cpu/job/cpu.cfs_quota_us", "-1"}, {"cpu/job/cpu.cfs_period_us", "10000"}}},
	{"3:cpuset:/job\n",
	 UINT64_MAX,
	 {{"cpu/job/cpu.cfs_quota_us", "30000"}, {"cpu/job/cpu.cfs_period_us", "10000"}}},
	/* A container without a cgroup namespace has its own group mounted as the root. */
	{"3:cpu,cpuacct:/docker/1f\n", 2, {{"cpu/cpu.cfs_quota_us", "200000"}, {"cpu/cpu.cfs_period_us", "100000"}}},
};

static void file_write(const char *root, const char *name, const char *text)
{
	char path[128];
	FILE *file;

	(void)snprintf(path, sizeof path, "%s/%s", root, name);
	for (char *slash = strchr(path + strlen(root), '/'); slash; slash = strchr(slash + 1, '/')) {
		*slash = '\0';
		(void)mkdir(path, 0700);
		*slash = '/';
	}
	file = fopen(path, "we");
	ck_assert(file && fputs(text, file) >= 0 && fclose(file) == 0);
}

START_TEST(the_narrowest_quota_counts_in_whole_cpus)
{
	const struct row *row = &rows[_i];
	char root[] = "/tmp/emad-quota-XXXXXX", process[64];

	ck_assert_ptr_nonnull(mkdtemp(root));
	for (size_t i = 0; i < 2 && row->files[i][0]; i++)
		file_write(root, row->files[i][0], row->files[i][1]);
	file_write(root, "cgroup", row->process);
	(void)snprintf(process, sizeof process, "%s/cgroup", root);
	ck_assert_uint_eq(cpu_quota(process, root).cpu_count, row->cpu_count);
	ck_assert_int_eq(directory_remove(root), 0);
}
END_TEST

START_TEST(the_use_is_that_of_the_group_with_the_quota)
{
	char root[] = "/tmp/emad-quota-XXXXXX", process[64];

	ck_assert_ptr_nonnull(mkdtemp(root));
	(void)snprintf(process, sizeof process, "%s/cgroup", root);
	file_write(root, "cgroup", "0::/pod/job\n");
	file_write(root, "pod/cpu.max", "400000 100000");
	file_write(root, "pod/job/cpu.max", "400000 100000");
	file_write(root, "pod/job/cpu.stat", "usage_usec 5\n");
	ck_assert_uint_eq(cpu_quota(process, root).used_us, UINT64_MAX);
	file_write(root, "pod/cpu.stat", "usage_usec 70\nuser_usec 60\n");
	ck_assert_uint_eq(cpu_quota(process, root).used_us, 70);
	file_write(root, "cgroup", "3:cpu,cpuacct:/job\n");
	file_write(root, "cpu/job/cpu.cfs_quota_us", "30000");
	file_write(root, "cpu/job/cpu.cfs_period_us", "10000");
	file_write(root, "cpuacct/job/cpuacct.usage", "9000\n");
	ck_assert_uint_eq(cpu_quota(process, root).used_us, 9);
	ck_assert_int_eq(directory_remove(root), 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("cpu_quota");

	tcase_add_loop_test(tcase, the_narrowest_quota_counts_in_whole_cpus, 0, COUNT(rows));
	tcase_add_test(tcase, the_use_is_that_of_the_group_with_the_quota);
	return run_suite(suite_of(tcase));
}
