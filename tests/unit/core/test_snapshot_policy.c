/*
 * Whose the snapshot= files in a directory are, as a table.
 */
#include "daemon/core/store/snapshot_policy.h"

#include <check.h>

#include "tests/run_suite.h"

/* The run has forked from its parent at step 20. */
enum { NONE, PARENT, RUN, STRANGER };

static const struct row {
	const char *what;
	bool is_new_run, is_new_profile;
	uint64_t begun_step, label, first_step;

	uint64_t other, common_step;
	bool keeps_past, disowns_rest;
} rows[] = {
	{"its own files", false, false, 0, RUN, 10, NONE, NO_STEP, true, true},
	{"its own files, of an earlier release", false, false, 0, NONE, 10, NONE, NO_STEP, true, true},
	{"the parent's files", true, false, 0, PARENT, 10, PARENT, 20, true, true},
	{"the parent's files, of an earlier release", true, false, 0, NONE, 10, PARENT, 20, true, true},
	{"a stranger's files", false, false, 0, STRANGER, 10, STRANGER, NO_STEP, true, true},
	{"a new profile shares nothing with the parent", true, true, 0, PARENT, 10, PARENT, NO_STEP, false, true},
	{"an earlier release's archived run gets no label", true, true, 0, NONE, 10, NONE, NO_STEP, false, false},
	{"a removed profile of the same name", false, true, 30, RUN, 10, NONE, NO_STEP, false, true},
	{"the profile's first file, before a crash", false, true, 30, RUN, 30, NONE, NO_STEP, true, true},
	{"a stranger's file of that very step", false, true, 30, STRANGER, 30, STRANGER, NO_STEP, false, true},
};

START_TEST(decides_as_the_table_says)
{
	const struct row *row = &rows[_i];
	const struct job_snapshots job = {.run = {.id = RUN, .parent = PARENT, .fork_step = 20},
					  .is_first = row->is_new_run};
	const struct snapshot_file item = {.is_first = row->is_new_profile, .begun_step = row->begun_step};
	const struct snapshot_decision decision =
		snapshot_decide(&job, &item, (struct run_identity){.id = row->label}, row->first_step, 30);

	ck_assert_msg(decision.other.id == row->other && decision.common_step == row->common_step &&
			      decision.keeps_past == row->keeps_past && decision.disowns_rest == row->disowns_rest,
		      "%s", row->what);
}
END_TEST

START_TEST(a_run_that_goes_back_further_returns_its_parents_files)
{
	const struct job_snapshots job = {.run = {.id = RUN, .parent = PARENT, .fork_step = 20}, .is_first = true};
	const struct run_identity label = {.id = RUN, .parent = PARENT, .fork_step = 40};
	const struct snapshot_file item = {.is_first = false};
	const struct snapshot_decision decision = snapshot_decide(&job, &item, label, 10, 40);

	ck_assert(decision.other.id == PARENT && decision.common_step == 20);
	ck_assert_uint_eq(snapshot_decide(&job, &item, label, 10, 50).other.id, NONE);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("snapshot_policy");

	tcase_add_loop_test(tcase, decides_as_the_table_says, 0, COUNT(rows));
	tcase_add_test(tcase, a_run_that_goes_back_further_returns_its_parents_files);
	return run_suite(suite_of(tcase));
}
