/*
 * Archived runs: whichever call of a disk job is the last before a kill or a power cut, every run is still there, with its own best
 * version and snapshot= files. And many stored runs hold up no request.
 */
#include <errno.h>
#include <jansson.h>
#include <stdio.h>
#include <stdlib.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/io/store/execute.h"
#include "tests/run_suite.h"
#include "tests/unit/stored_runs.h"
#include "tests/unit/sweep.h"

/* _i: bit 0 chooses a restore or a rollback to step 2, bit 1 a power cut or a kill. 4 lacks RENAME_EXCHANGE. */
START_TEST(no_crash_loses_a_run_or_mixes_two)
{
	struct request request = request_of(OP_ROLLBACK, NAME);
	struct disk *before;
	uint64_t call_count = 0;

	train(NAME, 100);
	train(NAME, 200);
	request_set(&request, step, 2);
	request_set(&request, aside, _i % 2 == 0);
	disk_faults_set(disk, &(struct disk_faults){ .lacks_exchange = _i >= 4 });
	before = disk_copy(disk);
	(void)sweep_seed();
	for (uint64_t n = 0; n <= call_count; n++) {
		uint64_t first_call;
		bool is_done;

		if (n > 0 && !sweep_takes(call_count))
			continue;
		fake_host_finish(&host);
		disk_destroy(disk);
		disk = disk_copy(before);
		disk_use(disk);
		boot();
		json_decref(answer_of(OP_HISTORY, NAME));
		first_call = disk_call_count(disk);
		disk_power_set(disk, n);
		is_done = fake_host_answer(&host, fake_host_ask(&host, 5000, &request, NULL, 0))->reply.status == 0;
		if (n == 0)
			call_count = disk_call_count(disk) - first_call;
		fake_host_finish(&host);
		if (_i & 2)
			disk_process_ends(disk);
		else
			disk_lose(disk, NULL, NULL);
		disk_power_set(disk, 0);
		boot();
		runs_check();
		ck_assert(n > 0 || is_done);
		if (is_done)
			ck_assert_int_eq(average_of(NAME), _i % 2 == 0 ? 104 : 202);
	}
	ck_assert_uint_gt(call_count, 100);
	disk_destroy(before);
}
END_TEST

static struct {
	uint64_t steps_left; /* until the power goes */
	bool lacks_exchange;
} crash;

static void step_take(struct workspace *workspace, const struct plan_step *step)
{
	struct reason reason = { "" };

	if (disk_is_off(disk))
		return;
	ck_assert_msg(files_step_take(workspace, step, &reason) == 0, "%s", reason.text);
	if (--crash.steps_left == 0) {
		disk_power_set(disk, 1);
		(void)disk_calls.open("/", 0);
	}
}

static void steps_take(struct workspace *workspace, void (*planner)(struct store_plan *plan))
{
	struct plan_step renames[3];
	struct store_plan plan;
	struct reason reason;

	if (disk_is_off(disk))
		return;
	ck_assert_int_eq(files_plan_make(workspace, planner, &plan, &reason), 0);
	for (const struct plan_step *step = plan.steps; step < plan.steps + plan.count; step++) {
		if (step->kind != PLAN_EXCHANGE || !crash.lacks_exchange) {
			step_take(workspace, step);
			continue;
		}
		plan_exchange_by_renames(step, renames);
		for (size_t i = 0; i < 3; i++)
			step_take(workspace, &renames[i]);
	}
	plan_finish(&plan);
}

/* Does a job step by step. */
static void job_crash(struct store_job *job)
{
	struct workspace workspace;

	if (disk_is_off(disk) || (job->kind != JOB_SAVE && job->kind != JOB_RESTORE && job->kind != JOB_REMOVE)) {
		disk_job_run(job);
		return;
	}
	ck_assert_int_eq(workspace_open(&disk_place, job, false, &job->reason, &workspace), 0);
	steps_take(&workspace, job->kind == JOB_SAVE ? plan_save : job->kind == JOB_RESTORE ? plan_restore : plan_remove);
	steps_take(&workspace, plan_tidy_checkpoints);
	steps_take(&workspace, plan_tidy_staging);
	steps_take(&workspace, plan_tidy_snapshots);
	steps_take(&workspace, plan_tidy_versions);
	workspace_close(&workspace);
	job->status = disk_is_off(disk) ? -EIO : 0;
}

enum act { ACT_RESTORE, ACT_ROLL_BACK, ACT_REPLACE, ACT_REMOVE };

static void act_play(enum act act)
{
	struct request request = request_of(act == ACT_REMOVE ? OP_REMOVE : OP_ROLLBACK, NAME);

	if (act == ACT_REPLACE) {
		fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
		trainer.profiles[0] = "ema=constant:decay=0";
		trainer.resume = "never";
		fake_trainer_join(&trainer);
		fake_trainer_fill(&trainer, 0, 1);
		(void)fake_trainer_push(&trainer, 1, 0, true);
		return;
	}
	if (act != ACT_REMOVE) {
		request_set(&request, step, 2);
		request_set(&request, aside, act == ACT_RESTORE);
	}
	(void)fake_host_ask(&host, 5000, &request, NULL, 0);
}

static bool is_archived(int average)
{
	json_t *history = answer_of(OP_HISTORY, NAME), *row;
	bool is_found = false;
	size_t i;

	json_array_foreach(json_object_get(history, "archived"), i, row)
		is_found |= average_of(json_string_value(json_object_get(row, "model"))) == average;
	json_decref(history);
	return is_found;
}

static void act_check(enum act act)
{
	if (act == ACT_REMOVE) {
		/* The run does not come back at an earlier step, and a second removal finds all that is left. */
		ck_assert(!disk_has(disk, "/state/checkpoints/run42%net", "0"));
		(void)fake_query(&host, OP_REMOVE, NAME);
		ck_assert(!disk_has(disk, "/state/checkpoints", "run42"));
		ck_assert(!disk_has(disk, "/state/snapshots/run42/net", "ema"));
	} else if (act == ACT_REPLACE && average_of(NAME) == 1) {
		ck_assert(is_archived(104) && is_archived(204));
		ck_assert_int_eq(snapshot_of(2), 0);
	} else if (act == ACT_REPLACE) {
		ck_assert(is_archived(104));
		ck_assert_int_eq(average_of(NAME), 204);
		ck_assert_int_eq(snapshot_of(4), 204);
	} else {
		runs_check();
	}
}

/* _i: an act, with RENAME_EXCHANGE and without. */
START_TEST(a_crash_after_any_step_of_a_plan_leaves_a_current_run_with_its_own_files)
{
	const enum act act = (enum act)(_i / 2);
	struct disk *before;
	uint64_t count = 0;

	train(NAME, 100);
	train(NAME, 200);
	crash.lacks_exchange = _i % 2;
	disk_faults_set(disk, &(struct disk_faults){ .lacks_exchange = crash.lacks_exchange });
	before = disk_copy(disk);
	do {
		fake_host_finish(&host);
		disk_destroy(disk);
		disk = disk_copy(before);
		disk_use(disk);
		boot();
		json_decref(answer_of(OP_HISTORY, NAME));
		crash.steps_left = ++count;
		host.file_do = job_crash;
		act_play(act);
		fake_host_finish(&host);
		disk_lose(disk, NULL, NULL);
		boot();
		act_check(act);
	} while (crash.steps_left == 0);
	ck_assert_uint_gt(count, 4);
	disk_destroy(before);
}
END_TEST

/*
 * A false start is written when its trainer goes, and one call of that write fails. The next run must replace whichever run is in
 * place then. _i: bit 0 registers it during the write or after it, bit 1 gives the false start an update.
 */
START_TEST(a_new_run_is_written_whatever_became_of_the_write_before_it)
{
	const struct fake_push initial = { .profile = "ema", .waits = true }, update = { .step = 1, .waits = true };
	uint64_t call_count = 0;

	(void)sweep_seed();
	for (uint64_t n = 0; n <= call_count; n++) {
		struct fake_trainer next;
		uint64_t first_call, number = 0;

		if (n > 0 && !sweep_takes(call_count))
			continue;
		fake_host_finish(&host);
		disk_destroy(disk);
		empty_setup();
		train(NAME, 100);
		fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
		trainer.resume = "never";
		fake_trainer_join(&trainer);
		host.holds_files = true;
		(void)fake_host_expect(&host, fake_trainer_push_with(&trainer, _i / 2 == 0 ? &initial : &update), 0);
		fake_host_gone(&host, trainer.peer);
		fake_host_gone(&host, trainer.peer + 1000);
		ck_assert_uint_eq(host.file_count, 1);
		fake_trainer_init(&next, &host, NAME, fake_manifest(0, 1));
		next.resume = "never";
		if (_i % 2 == 0)
			number = fake_trainer_register(&next);
		first_call = disk_call_count(disk);
		disk_faults_set(disk, &(struct disk_faults){ .countdown = n, .error = EIO });
		fake_host_write(&host);
		disk_faults_set(disk, &(struct disk_faults){ .countdown = 0 });
		if (n == 0)
			call_count = disk_call_count(disk) - first_call;
		host.holds_files = false;
		fake_host_settle(&host);
		if (_i % 2 == 0) {
			fake_trainer_registered(&next, number);
			fake_trainer_attached(&next, fake_trainer_attach(&next));
		} else {
			fake_trainer_join(&next);
		}
		(void)fake_host_expect(&host, fake_trainer_push(&next, 1, 0, true), 0);
		(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
		ck_assert_msg(is_archived(104), "call %d", (int)n);
	}
	ck_assert_uint_gt(call_count, 50);
}
END_TEST

static void snapshotting_trainer_join(void)
{
	fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0,snapshot=2";
	fake_trainer_join(&trainer);
}

/* _i: the daemon that has loaded the checkpoint is killed before its first update, or while the files wait to be moved. */
START_TEST(the_snapshot_files_of_lost_steps_go_aside_although_the_daemon_is_killed)
{
	snapshotting_trainer_join();
	push_until(1, 2);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
	push_until(3, 4);
	fake_host_finish(&host);
	boot();
	snapshotting_trainer_join();
	host.holds_files = true;
	if (_i == 1)
		push(3);
	ck_assert_int_eq(snapshot_of(4), 4);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	host.holds_files = false;
	fake_host_settle(&host);
	if (_i == 0) {
		ck_assert_int_eq(snapshot_of(4), 4);
		snapshotting_trainer_join();
		push(3);
	}
	ck_assert_int_eq(snapshot_of(2), 2);
	ck_assert_int_eq(snapshot_of(4), 0);
}
END_TEST

/* _i: the run is also loaded from a checkpoint before its second file. */
START_TEST(a_first_snapshot_file_stays_although_the_daemon_dies_before_it_hears_of_it)
{
	snapshotting_trainer_join();
	host.holds_files = true;
	push_until(1, 3);
	disk_job_run(queued(JOB_SNAPSHOT));
	ck_assert_int_eq(fake_host_crash(&host), 0);
	host.holds_files = false;
	if (_i == 1) {
		(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
		fake_host_finish(&host);
		boot();
	}
	snapshotting_trainer_join();
	push(4);
	ck_assert_int_eq(snapshot_of(2), 2);
	ck_assert_int_eq(snapshot_of(4), 4);
}
END_TEST

/* _i: the script resumes with resume=adapt, which must not archive a copy either. */
START_TEST(a_script_resumes_with_its_profiles_from_a_checkpoint_that_has_earlier_ones)
{
	struct request rollback = request_of(OP_ROLLBACK, NAME);
	size_t archived_count;
	json_t *history;

	trainer_begin();
	fake_trainer_join(&trainer);
	push_until(1, 2);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NAME), 0);
	trainer_begin();
	trainer.profiles[1] = "fast=constant:decay=0.1";
	trainer.resume = "adapt";
	fake_trainer_join(&trainer);
	push(3);
	request_set(&rollback, step, 2);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &rollback, NULL, 0), 0);
	history = answer_of(OP_HISTORY, NAME);
	archived_count = json_array_size(json_object_get(history, "archived"));
	json_decref(history);
	fake_host_finish(&host);
	boot();
	trainer_begin();
	trainer.profiles[1] = "fast=constant:decay=0.1";
	trainer.resume = _i == 1 ? "adapt" : "must";
	fake_trainer_join(&trainer);
	push(3);
	history = answer_of(OP_HISTORY, NAME);
	ck_assert_uint_eq(json_array_size(json_object_get(history, "archived")), archived_count);
	json_decref(history);
}
END_TEST

START_TEST(a_snapshot_file_before_the_first_checkpoint_of_all_causes_no_warning)
{
	ck_assert_int_eq(disk_calls.mkdir("/state", 0700), 0); /* empty, as systemd makes it */
	snapshotting_trainer_join();
	push_until(1, 3);
	json_decref(answer_of(OP_HISTORY, NAME));
	ck_assert_int_eq(snapshot_of(2), 2);
	ck_assert(!disk_has(disk, "/state", "checkpoints"));
	ck_assert_uint_eq(host.complaint_count, 0);
}
END_TEST

enum { MANY = 120 };

static void many_store(void)
{
	for (int i = 0; i < MANY; i++) {
		char name[20];

		snprintf(name, sizeof name, "other%d", i);
		train(name, 0);
	}
}

START_TEST(a_long_list_lets_other_requests_in)
{
	uint64_t number;
	json_t *list;

	many_store();
	number = fake_query(&host, OP_LIST, NULL);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	(void)fake_host_expect(&host, fake_query(&host, OP_HELLO, NULL), 0);
	fake_host_wait(&host, 10);
	(void)fake_host_expect(&host, number, 0);
	/* The rows are rendered once. */
	list = answer_of(OP_LIST, NULL);
	ck_assert_uint_eq(json_array_size(json_object_get(list, "models")), MANY);
	json_decref(list);
}
END_TEST

static uint64_t run_call_count(int base)
{
	const uint64_t first = disk_call_count(disk);

	train(NAME, base);
	fake_host_wait(&host, 10000);
	(void)fake_host_expect(&host, fake_query(&host, OP_REMOVE, NAME), 0);
	return disk_call_count(disk) - first;
}

START_TEST(other_runs_cost_a_run_only_the_listing_of_their_names_when_it_is_removed)
{
	uint64_t alone;

	(void)run_call_count(100);
	alone = run_call_count(100);
	many_store();
	/* All of them leave memory. */
	fake_host_wait(&host, 100000);
	ck_assert_uint_le(run_call_count(100), alone + 2 * MANY);
}
END_TEST

START_TEST(a_removal_behind_a_queued_checkpoint_is_one_job)
{
	uint64_t number;

	train("other", 0);
	trainer_begin();
	fake_trainer_join(&trainer);
	push(1);
	host.holds_files = true;
	(void)fake_query(&host, OP_CHECKPOINT, NAME);
	number = fake_query(&host, OP_REMOVE, NAME);
	ck_assert_uint_eq(host.file_count, 2);
	fake_host_write(&host);
	disk_do(JOB_REMOVE);
	(void)fake_host_expect(&host, number, 0);
	ck_assert_uint_eq(host.file_count, 0);
	ck_assert(!disk_has(disk, "/state/checkpoints", "run42"));
}
END_TEST

START_TEST(an_archived_run_is_removed_although_a_queued_job_moves_its_files)
{
	struct request request = request_of(OP_REMOVE, NAME);
	uint64_t number;

	train(NAME, 100);
	request_set(&request, run, service_find(host.service, NAME, strlen(NAME))->facts.average_id);
	trainer.resume = "never";
	fake_trainer_join(&trainer);
	/* A failed first checkpoint leaves the replaced run's snapshot= files in place. */
	host.holds_files = true;
	(void)fake_host_expect(&host, fake_trainer_push(&trainer, 1, 0, true), 0);
	host.file_status = -ENOSPC;
	fake_host_write(&host);
	host.file_status = 0;
	(void)fake_host_expect(&host, fake_trainer_push(&trainer, 2, 0, true), 0);
	number = fake_host_ask(&host, 5000, &request, NULL, 0);
	ck_assert_uint_eq(host.file_count, 2);
	host.holds_files = false;
	fake_host_settle(&host);
	(void)fake_host_expect(&host, number, 0);
	ck_assert(!disk_has(disk, "/state/snapshots/run42/net", "ema.old-"));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("runs");

	tcase_add_checked_fixture(tcase, empty_setup, teardown);
	tcase_add_loop_test(tcase, no_crash_loses_a_run_or_mixes_two, 0, 5);
	tcase_add_loop_test(tcase, a_crash_after_any_step_of_a_plan_leaves_a_current_run_with_its_own_files, 0, 8);
	tcase_add_loop_test(tcase, a_new_run_is_written_whatever_became_of_the_write_before_it, 0, 4);
	tcase_add_loop_test(tcase, the_snapshot_files_of_lost_steps_go_aside_although_the_daemon_is_killed, 0, 2);
	tcase_add_loop_test(tcase, a_first_snapshot_file_stays_although_the_daemon_dies_before_it_hears_of_it, 0, 2);
	tcase_add_loop_test(tcase, a_script_resumes_with_its_profiles_from_a_checkpoint_that_has_earlier_ones, 0, 2);
	tcase_add_test(tcase, a_snapshot_file_before_the_first_checkpoint_of_all_causes_no_warning);
	tcase_add_test(tcase, a_long_list_lets_other_requests_in);
	tcase_add_test(tcase, other_runs_cost_a_run_only_the_listing_of_their_names_when_it_is_removed);
	tcase_add_test(tcase, a_removal_behind_a_queued_checkpoint_is_one_job);
	tcase_add_test(tcase, an_archived_run_is_removed_although_a_queued_job_moves_its_files);
	return run_suite(suite_of(tcase));
}
