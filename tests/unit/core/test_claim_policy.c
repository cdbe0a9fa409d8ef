/*
 * What each kind of job needs of the claim on its name.
 */
#include "daemon/core/store/claim_policy.h"

#include <check.h>
#include "tests/run_suite.h"

enum { BEAT = 7 };

static const struct row {
	const char *what;
	enum job_kind kind;
	bool arranges, needs_claim, uses_memory, takes_abandoned;
} rows[] = {
	{"a checkpoint", JOB_SAVE, false, true, true, false},
	{"a snapshot= file", JOB_SNAPSHOT, false, true, true, false},
	{"a removal that the user asked for", JOB_REMOVE, false, true, true, false},
	{"a deletion by a limit", JOB_DELETE, false, true, false, true},
	{"a search for a checkpoint", JOB_FIND, false, false, false, false},
	{"a load for a reader", JOB_READ, false, false, false, false},
	{"a load that moves directories", JOB_READ, true, true, false, false},
};

START_TEST(decides_by_the_kind_of_job)
{
	const struct row *row = &rows[_i];
	const struct store_job job = {.kind = row->kind, .read.arranges = row->arranges};
	const struct claim_holder silent = {.beat = BEAT, .age_ms = CLAIM_ABANDONED_MS};
	const struct claim_holder abandoned = {.beat = BEAT, .age_ms = CLAIM_ABANDONED_MS + 1};

	ck_assert_msg(claim_job_needs_claim(&job) == row->needs_claim, "%s", row->what);
	ck_assert_msg(claim_job_uses_memory(row->kind) == row->uses_memory, "%s", row->what);
	ck_assert_msg(claim_job_dead_beat(row->kind, &silent) == 0, "%s", row->what);
	ck_assert_msg(claim_job_dead_beat(row->kind, &abandoned) == (row->takes_abandoned ? BEAT : 0), "%s", row->what);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("claim_policy");

	tcase_add_loop_test(tcase, decides_by_the_kind_of_job, 0, COUNT(rows));
	return run_suite(suite_of(tcase));
}
