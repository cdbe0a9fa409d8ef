/*
 * Which checkpoint is read, what becomes of a damaged one, and which run recognizes some weights, as tables.
 */
#include "daemon/core/store/read_policy.h"

#include <check.h>
#include <errno.h>

#include "tests/run_suite.h"

enum { NONE = -1 };

/* Step 20 was computed twice. */
static const struct generation_name names[] = {{10, 11}, {20, 21}, {20, 42}, {30, 52}};

static const struct choice {
	const char *what;
	size_t count;
	uint64_t step_max;
	int bound, chosen;
} choices[] = {
	{"a load takes the newest", 4, NO_STEP, NONE, 3},
	{"after damage it takes the one before", 4, NO_STEP, 3, 2},
	{"also if that is of the same step", 4, NO_STEP, 2, 1},
	{"nothing is before the oldest", 4, NO_STEP, 0, NONE},
	{"the bound may have been quarantined", 3, NO_STEP, 3, 2},
	{"a rollback takes the newest of its step", 4, 20, NONE, 2},
	{"or of an earlier one", 4, 19, NONE, 0},
	{"but never a later one", 4, 9, NONE, NONE},
	{"an empty directory", 0, NO_STEP, NONE, NONE},
};

START_TEST(chooses_a_checkpoint)
{
	const struct choice *row = &choices[_i];
	const struct generation_name *chosen =
		read_choose(names, row->count, row->step_max, row->bound == NONE ? NULL : &names[row->bound]);

	ck_assert_msg((chosen ? chosen - names : NONE) == row->chosen, "%s", row->what);
}
END_TEST

static const struct damage {
	const char *what;
	int status;
	uint64_t run_id, found_id;
	enum read_verdict verdict;
} damages[] = {
	{"it is whole", 0, 7, 7, READ_LEAVE},
	{"the disk has failed", -EIO, 7, 0, READ_LEAVE},
	{"it was deleted meanwhile", -ENOENT, 7, 0, READ_LEAVE},
	{"a later release has written it", STATUS_EVERSION, 0, 0, READ_LEAVE},
	{"a file of the run is damaged", STATUS_ECORRUPT, 7, 7, READ_QUARANTINE},
	{"its manifest too, by now", STATUS_ECORRUPT, 7, 0, READ_QUARANTINE},
	{"nobody knows whose it should be", STATUS_ECORRUPT, 0, 8, READ_QUARANTINE},
	{"another run has taken its place", STATUS_ECORRUPT, 7, 8, READ_REPLACED},
};

START_TEST(judges_damage)
{
	const struct damage *row = &damages[_i];

	ck_assert_msg(read_judge(row->status, row->run_id, row->found_id) == row->verdict, "%s", row->what);
}
END_TEST

static const struct match {
	const char *what;
	enum seen_result best, match;
	struct stored_directory run;
	bool is_taken;
} matches[] = {
	{"a run with checksums", SEEN_NOTHING, SEEN_NOT, {.state = STORED_KNOWN}, true},
	{"one that began with the weights", SEEN_NOT, SEEN_FIRST, {.state = STORED_KNOWN}, true},
	{"one that can be resumed", SEEN_FIRST, SEEN_EARLIER, {.state = STORED_KNOWN}, true},
	{"of two that began with them, the newer", SEEN_FIRST, SEEN_FIRST, {.state = STORED_KNOWN}, false},
	{"of two that can be resumed, the newer", SEEN_EARLIER, SEEN_NEWEST, {.state = STORED_KNOWN}, false},
	{"not the current run", SEEN_NOT, SEEN_NEWEST, {.state = STORED_KNOWN, .summary.run.id = 7}, false},
	{"not one without updates", SEEN_NOT, SEEN_NEWEST, {.state = STORED_KNOWN, .summary.is_blank = true}, false},
	{"not one that is unreadable", SEEN_NOT, SEEN_NEWEST, {.state = STORED_UNREADABLE}, false},
};

START_TEST(ranks_the_runs_that_recognize_weights)
{
	const struct match *row = &matches[_i];
	const struct job_recognize best = {.current_id = 7, .result = row->best};

	ck_assert_msg((read_may_match(&best, &row->run) && read_matches_better(row->match, row->best)) == row->is_taken,
		      "%s", row->what);
}
END_TEST

START_TEST(verifies_all_profiles_of_a_run_and_one_of_a_scored_version)
{
	ck_assert(read_verifies(false, 1, 0) && read_verifies(false, 1, 1));
	ck_assert(!read_verifies(true, 1, 0) && read_verifies(true, 1, 1));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("read_policy");

	tcase_add_loop_test(tcase, chooses_a_checkpoint, 0, COUNT(choices));
	tcase_add_loop_test(tcase, judges_damage, 0, COUNT(damages));
	tcase_add_loop_test(tcase, ranks_the_runs_that_recognize_weights, 0, COUNT(matches));
	tcase_add_test(tcase, verifies_all_profiles_of_a_run_and_one_of_a_scored_version);
	return run_suite(suite_of(tcase));
}
