/*
 * A version that was written for an evaluation may be ahead of its run's checkpoint. After a crash it is the run's
 * until its step is computed again. No further crash may bring it back then.
 */
#include <errno.h>

#include "tests/run_suite.h"
#include "tests/unit/stored_runs.h"

enum { SAVED_STEP = 2, LOST_STEP = 4, FIRST = 100, SECOND = 200, THIRD = 300 };

static const char LOST[] = "run42/net@4";

static void kill_and_boot(void)
{
	fake_host_finish(&host);
	disk_process_ends(disk);
	boot();
}

/* restored_step: of the state that the job loads, or 0. */
static void attempt_begin(int base, uint64_t restored_step)
{
	const struct fake_push seed = {
		.step = restored_step, .waits = true, .profile = "ema", .updates = restored_step};

	fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0";
	trainer.rewind = restored_step ? "restore" : NULL;
	trainer.start_step = restored_step ? &restored_step : NULL;
	fake_trainer_join(&trainer);
	trainer.start_step = NULL;
	fake_trainer_fill(&trainer, 0, (float)base + (float)restored_step);
	if (restored_step)
		(void)fake_host_expect(&host, fake_trainer_push_with(&trainer, &seed), 0);
}

static void steps_push(int base, uint64_t first, uint64_t last)
{
	for (uint64_t step = first; step <= last; step++) {
		fake_trainer_fill(&trainer, 0, (float)base + (float)step);
		(void)fake_host_expect(&host, fake_trainer_push(&trainer, step, 0, true), 0);
	}
}

/* The first attempt is killed while LOST_STEP is evaluated. Its score, if any, reaches the next daemon. */
static void first_attempt(bool is_scored)
{
	struct request request = request_of(OP_SCORE, NAME);
	const struct model *model;

	attempt_begin(FIRST, 0);
	steps_push(FIRST, 1, SAVED_STEP);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
	steps_push(FIRST, SAVED_STEP + 1, LOST_STEP);
	model = service_find(host.service, NAME, strlen(NAME));
	request_set(&request, step, LOST_STEP);
	request_set(&request, average_id, lineage_branch(&model->facts.lineage, LOST_STEP));
	request_set(&request, published_us, versions_newest(&model->versions)->published_us);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0);
	kill_and_boot();
	if (!is_scored)
		return;
	request_set(&request, score, text_of("accuracy"));
	request_set(&request, value, 99);
	ck_assert(fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0)->reply.best);
	kill_and_boot();
}

static void full_disk_run(struct store_job *job)
{
	if (job->kind == JOB_SAVE)
		job->status = -ENOSPC;
	else
		disk_job_run(job);
}

static size_t score_count(void)
{
	const struct model *model = service_find(host.service, NAME, strlen(NAME));
	struct score score;
	size_t count = 0;

	while (scores_read(model->facts.scores, count, &score))
		count++;
	return count;
}

/* _i: the first attempt's step has a score (1), states are loaded (2), the disk is full (4), nobody has read yet (8).
 */
START_TEST(a_second_crash_does_not_bring_back_the_first_attempt)
{
	const bool loads = _i & 2, is_full = _i & 4;

	first_attempt(_i & 1);
	if (!(_i & 8))
		ck_assert_int_eq(average_of(LOST), FIRST + LOST_STEP);
	host.file_do = is_full ? full_disk_run : disk_job_run;
	attempt_begin(SECOND, loads ? SAVED_STEP : 0);
	steps_push(SECOND, SAVED_STEP + 1, LOST_STEP + 1);
	fake_host_wait(&host, is_full ? 60000 : 0);
	kill_and_boot();

	attempt_begin(THIRD, loads ? LOST_STEP + 1 : 0);
	steps_push(THIRD, LOST_STEP + 2, LOST_STEP + 3);
	(void)fake_host_expect(&host, fake_view(&host, 900, LOST, NULL, 0, 0), STATUS_ENOMODEL);
	ck_assert(is_full || score_count() == 0);
}
END_TEST

START_TEST(a_load_of_an_earlier_step_drops_a_lost_one_that_the_next_update_skips)
{
	first_attempt(_i);
	ck_assert_int_eq(average_of(LOST), FIRST + LOST_STEP);
	attempt_begin(SECOND, SAVED_STEP);
	steps_push(SECOND, LOST_STEP + 1, LOST_STEP + 1);
	(void)fake_host_expect(&host, fake_view(&host, 900, LOST, NULL, 0, 0), STATUS_ENOMODEL);
}
END_TEST

/* _i: the step has a score (1), a state is loaded (2). */
START_TEST(a_lost_step_stays_if_the_run_resumes_after_it)
{
	first_attempt(_i & 1);
	ck_assert_int_eq(average_of(LOST), FIRST + LOST_STEP);
	attempt_begin(FIRST, _i & 2 ? LOST_STEP + 1 : 0);
	steps_push(FIRST, LOST_STEP + 2, LOST_STEP + 3);
	fake_host_wait(&host, 60000);
	ck_assert_uint_eq(score_count(), (size_t)_i & 1);
	kill_and_boot();
	ck_assert_int_eq(average_of(LOST), FIRST + LOST_STEP);
}
END_TEST

/* _i: the next daemon has the memory, but no state directory to write the version to. */
START_TEST(a_score_outlives_a_crash_only_together_with_its_version)
{
	struct request request = request_of(OP_SCORE, NAME);

	attempt_begin(FIRST, 0);
	steps_push(FIRST, 1, SAVED_STEP);
	score(SAVED_STEP);
	steps_push(FIRST, SAVED_STEP + 1, LOST_STEP);
	host.holds_files = true;
	request_set(&request, step, LOST_STEP);
	request_set(&request, score, text_of("accuracy"));
	request_set(&request, value, 99);
	request_set(&request, keep, true);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0);
	ck_assert_uint_eq(score_count(), 2);
	host.state_dir = _i ? NULL : host.state_dir;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	host.holds_files = false;
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
	fake_host_wait(&host, 1000);
	for (int start = 0; start < 2; start++) {
		ck_assert_int_eq(average_of(NAME), FIRST + (_i && start ? SAVED_STEP : LOST_STEP));
		ck_assert_uint_eq(score_count(), _i ? 1 : 2);
		kill_and_boot();
	}
	(void)fake_host_expect(&host, fake_load(&host, LOST), _i ? STATUS_ENOMODEL : 0);
}
END_TEST

/* Such a request comes from an evaluator of an earlier release. _i: the step that the run goes back to. */
START_TEST(a_score_without_a_branch_counts_only_if_the_run_still_has_its_step)
{
	struct request request = request_of(OP_SCORE, NAME);
	const bool is_abandoned = _i < SAVED_STEP;

	attempt_begin(FIRST, 0);
	steps_push(FIRST, 1, SAVED_STEP);
	request_set(&request, step, SAVED_STEP);
	request_set(&request, published_us, versions_newest(&model_of(NAME)->versions)->published_us);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0);
	steps_push(FIRST, SAVED_STEP + 1, LOST_STEP);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
	kill_and_boot();
	attempt_begin(SECOND, (uint64_t)_i);
	steps_push(SECOND, (uint64_t)_i + 1, LOST_STEP);
	request_set(&request, score, text_of("accuracy"));
	request_set(&request, value, 99);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0),
			       is_abandoned ? STATUS_ENOVERSION : 0);
	ck_assert_uint_eq(score_count(), !is_abandoned);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("lost_steps");

	tcase_add_checked_fixture(tcase, empty_setup, teardown);
	tcase_add_loop_test(tcase, a_second_crash_does_not_bring_back_the_first_attempt, 0, 16);
	tcase_add_loop_test(tcase, a_load_of_an_earlier_step_drops_a_lost_one_that_the_next_update_skips, 0, 2);
	tcase_add_loop_test(tcase, a_lost_step_stays_if_the_run_resumes_after_it, 0, 4);
	tcase_add_loop_test(tcase, a_score_outlives_a_crash_only_together_with_its_version, 0, 2);
	tcase_add_loop_test(tcase, a_score_without_a_branch_counts_only_if_the_run_still_has_its_step, 1, LOST_STEP);
	return run_suite(suite_of(tcase));
}
