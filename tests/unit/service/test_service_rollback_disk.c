/*
 * Going back to a checkpoint: what comes back with it, what is passed over, and what happens while the disk is read.
 */
#include "daemon/core/catalog/limits.h"
#include "tests/unit/failing_heap.h"
#include "tests/unit/one_rollback.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "tests/run_suite.h"

/* ---- disk -------------------------------------------------------------------------------------------------------- */

START_TEST(a_version_on_disk_comes_back_with_all_its_facts)
{
	struct slot_profile facts[2];
	const struct fake_reply *answer;
	uint64_t number;
	char *history;

	train(1, 4, 4);
	memcpy(facts, newest()->profiles, sizeof facts);
	train(5, 12, 0);
	number = rollback(6);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	disk_settle();
	answer = expect_back(number, 4, "disk");
	ck_assert_uint_eq(answer->reply.taken, 4);
	ck_assert_uint_eq(answer->reply.version, 13);
	for (int p = 0; p < 2; p++) {
		ck_assert_uint_eq(newest()->profiles[p].updates, facts[p].updates);
		ck_assert_uint_eq(newest()->profiles[p].calls, facts[p].calls);
		ck_assert(newest()->profiles[p].decay_rest == facts[p].decay_rest);
	}
	history = net()->histories.of[1];
	ck_assert_str_eq(history, "[{\"step\":4,\"updates\":3,\"change\":\"rolled back\",\"from\":\"step 12\",\"to\":\"step 4\"}]");
	train(5, 7, 0);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(7));
}
END_TEST

START_TEST(the_newer_of_memory_and_disk_is_taken)
{
	uint64_t number;

	/* A reader keeps step 2 in memory; step 4 is on disk. */
	train(1, 2, 0);
	(void)fake_host_expect(&host, fake_view(&host, 900, "net", NULL, 0, 0), 0);
	train(3, 4, 4);
	train(5, 8, 0);
	number = rollback(6);
	disk_settle();
	(void)expect_back(number, 4, "disk");
}
END_TEST

START_TEST(training_waits_while_it_is_read_and_readers_do_not)
{
	uint64_t number, pushed;

	train(1, 4, 4);
	train(5, 12, 0);
	number = rollback(6);
	disk_do(); /* the seek */
	pushed = push_ask(13, 13);
	ck_assert_ptr_null(fake_host_answer(&host, pushed));
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(12));
	ck_assert_uint_eq(newest()->step, 12);
	disk_do(); /* the steps that are abandoned */
	ck_assert_uint_eq(newest()->step, 12);
	(void)expect_back(number, 4, "disk");
	ck_assert_str_eq(fake_host_expect(&host, pushed, 0)->outcome, "incomplete");
}
END_TEST

START_TEST(what_is_damaged_or_gone_is_passed_over)
{
	uint64_t number, bytes;

	train(1, 9, 3);
	train(10, 15, 0);
	disk_file(disk, generation_path(6, 6, "/ema.safetensors"), &bytes)[0] ^= _i == 0;
	number = rollback(7);
	disk_do();
	if (_i == 1)
		disk_remove(disk, generation_path(6, 6, ""));
	disk_settle();
	(void)expect_back(number, 3, "disk");
	ck_assert_uint_eq(fill_count, 2);
	ck_assert_uint_eq(counters()->checkpoints_bad, _i == 0 ? 1 : 0);
	train(4, 6, 0);
}
END_TEST

START_TEST(a_checkpoint_under_the_name_of_another_is_quarantined)
{
	char from[GENERATION_NAME_BYTES], to[GENERATION_NAME_BYTES];
	uint64_t number;
	int directory;

	train(1, 9, 3);
	train(10, 15, 0);
	directory = disk_calls.open("/state/checkpoints/net", O_RDONLY | O_DIRECTORY);
	generation_name_write(&(struct generation_name){6, 6}, from);
	generation_name_write(&(struct generation_name){7, 7}, to);
	ck_assert_int_eq(disk_calls.renameat(directory, from, directory, to), 0);
	disk_calls.close(directory);
	number = rollback(7);
	disk_do();
	ck_assert_int_eq(host.files[0]->kind, JOB_QUARANTINE);
	disk_settle();
	(void)expect_back(number, 3, "disk");
	ck_assert_uint_eq(counters()->checkpoints_bad, 1);
}
END_TEST

/* The guard must refuse large weights that a trainer pushes again after its user went back because of them. */
START_TEST(norms_are_guarded_from_the_version_on_that_is_gone_back_to)
{
	const uint64_t step = _i == 0 ? 11 : 4;
	uint64_t number;

	trainer.guards = "norm_jump=2";
	fake_trainer_join(&trainer);
	train(1, 4, 4);
	train(5, 12, 0);
	number = rollback(step);
	disk_settle();
	(void)expect_back(number, step, _i == 0 ? "memory" : "disk");
	disk_settle();
	ck_assert_str_eq(push(step + 1, 1000)->outcome, "norm-jump");
	ck_assert_str_eq(push(step + 2, (float)step + 2)->outcome, "applied");
}
END_TEST

START_TEST(when_no_checkpoint_is_left_a_rollback_changes_nothing)
{
	uint64_t number, bytes;

	train(1, 3, 3);
	train(4, 9, 0);
	disk_file(disk, generation_path(3, 3, "/ema.safetensors"), &bytes)[0] ^= 1;
	number = rollback(3);
	disk_settle();
	says(fake_host_expect(&host, number, STATUS_ENOVERSION)->error, "on disk: step 9). Steps in memory: ");
	ck_assert_uint_eq(newest()->step, 9);
	ck_assert(!net()->rollback.holds && !on_disk_fills(net()));
	train(10, 12, 0);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(12));
}
END_TEST

START_TEST(a_rollback_is_refused_when_the_disk_cannot_be_read)
{
	uint64_t number;

	train(1, 3, 3);
	train(4, 9, 0);
	number = rollback(3);
	host.file_status = -EIO;
	fake_host_write(&host);
	says(fake_host_expect(&host, number, -EIO)->error, "it cannot be written");
	host.file_status = 0;
	train(10, 11, 0);
}
END_TEST

START_TEST(a_checkpoint_of_other_profiles_is_gone_back_to)
{
	static struct reader reader;
	uint64_t number;

	host.keeps = true;
	profile_added();
	if (_i > 0)
		train(7, 9, 0);
	reader_open(&reader, 910);
	number = rollback(3);
	disk_settle();
	(void)expect_back(number, 3, "disk");
	reader_check(&reader);
	ck_assert_uint_eq(newest()->profile_count, 2);
	ck_assert_ptr_nonnull(strstr(net()->histories.of[0], "\"rolled back\""));
	/* The next daemon finds the same in memory. */
	if (_i == 2) {
		ck_assert_int_eq(fake_host_crash(&host), 0);
		ck_assert_uint_eq(newest()->step, 3);
		ck_assert_uint_eq(net()->facts.step, 3);
		ck_assert_uint_eq(counters()->models_abandoned, 0);
	}
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(3));
	/* A second rollback changes nothing; the profile that step 3 lacks begins with the next snapshot. */
	(void)expect_back(rollback(3), 3, "memory");
	train(4, 5, 0);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(5));
	ck_assert_float_eq(fake_average(&host, "net", "more"), 0.1f * 4 + 0.9f * 5);
	ck_assert_ptr_null(net()->old_average.geometry);
}
END_TEST

START_TEST(without_memory_for_a_checkpoint_of_other_profiles_all_is_as_before)
{
	uint64_t number, bytes;

	profile_added();
	train(7, 9, 0);
	bytes = service_memory_bytes(host.service);
	if (_i == 0)
		host.memory_status = STATUS_EMEMORY;
	else
		host.settings.memory_bytes_max = bytes;
	service_reconfigure(host.service, &host.now, &host.settings);
	number = rollback(3);
	disk_settle();
	(void)fake_host_expect(&host, number, STATUS_EMEMORY);
	host.memory_status = 0;
	ck_assert_uint_eq(newest()->step, 9);
	ck_assert(!net()->rollback.holds);
	ck_assert_uint_eq(service_memory_bytes(host.service), bytes);
	train(10, 11, 0);
}
END_TEST

START_TEST(whoever_asks_for_other_profiles_may_go_away)
{
	uint64_t bytes;

	profile_added();
	train(7, 9, 0);
	bytes = service_memory_bytes(host.service);
	host.prompt = false;
	(void)rollback(3);
	fake_host_write(&host);
	fake_host_write(&host);
	ck_assert_uint_eq(host.order_count, 1);
	if (_i == 0) {
		fake_host_gone(&host, 5000);
	} else if (_i == 1) {
		(void)fake_query(&host, OP_REMOVE, "net");
	} else {
		fake_host_make(&host);
		ck_assert_uint_eq(host.file_count, 1);
		ck_assert_int_eq(fake_host_crash(&host), 0);
	}
	host.prompt = true;
	fake_host_settle(&host);
	disk_settle();
	ck_assert_uint_eq(service_memory_bytes(host.service), _i == 1 ? 0 : bytes);
	if (_i != 1)
		ck_assert_uint_eq(newest()->step, 9);
	if (_i == 0)
		train(10, 11, 0);
}
END_TEST

START_TEST(straight_after_a_change_of_profiles_the_disk_still_serves)
{
	static const char *const more[] = { "more=constant:decay=0.1", NULL };
	uint64_t number;

	train(1, 3, 0);
	(void)fake_host_expect(&host, fake_profiles_set(&host, "net", more, 1000), 0);
	train(4, 4, 4);
	train(5, 6, 0);
	(void)fake_host_expect(&host, fake_profile_remove(&host, "net", "more", 1000), 0);
	(void)fake_host_expect(&host, fake_profiles_set(&host, "net", more, 1000), 0);
	ck_assert_ptr_nonnull(net()->old_average.geometry);
	number = rollback(5);
	disk_settle();
	(void)expect_back(number, 4, "disk");
	ck_assert_ptr_null(net()->old_average.geometry);
	train(5, 6, 0);
}
END_TEST

START_TEST(checkpoints_of_an_average_before_are_not_gone_back_to)
{
	train(1, 3, 3);
	trainer.resume = "never";
	host.holds_files = false;
	fake_trainer_join(&trainer);
	/* The new run's first checkpoint is still on its way. */
	host.holds_files = true;
	push(10, 10);
	push(11, 10);
	says(fake_host_expect(&host, rollback(5), STATUS_ENOVERSION)->error,
	     "(oldest in memory: step 10). Steps in memory: 10 11");
	ck_assert_uint_eq(seek_count, 0);
}
END_TEST

enum { PHASE_ASKED, PHASE_SOUGHT, PHASE_FILLED, PHASE_COUNT };

static void leave(struct store_job *job)
{
	(void)job;
}

/* Rolls back from disk with the nth allocation of a phase failing; false when the phase needed fewer. */
static bool without_memory(int phase, uint64_t nth)
{
	const struct fake_reply *answer;
	uint64_t number;
	bool failed = false;

	train(1, 4, 4);
	train(5, 12, 12);
	if (phase == PHASE_ASKED)
		failing_heap_arm(nth, false);
	number = rollback(6);
	if (phase == PHASE_ASKED)
		failed = failing_heap_disarm();
	if (phase == PHASE_FILLED)
		disk_do();
	if (phase != PHASE_ASKED) {
		job_run(host.files[0]);
		host.file_do = leave;
		failing_heap_arm(nth, false);
		fake_host_write(&host);
		failed = failing_heap_disarm();
		host.file_do = job_run;
	}
	disk_settle();
	answer = fake_host_answer(&host, number);
	ck_assert_msg(answer != NULL, "phase %d: no answer when allocation %lu fails", phase, (unsigned long)nth);
	ck_assert(answer->reply.status == 0 || (failed && answer->reply.status == -ENOMEM));
	/* If only its checkpoint has failed, the rollback stands, and is written at the next try. */
	if (answer->reply.status != 0 && net()->checkpoint.failure_count > 0) {
		fake_host_wait(&host, 1000);
		disk_settle();
		ck_assert_uint_eq(net()->checkpoint.step, 4);
	}
	ck_assert_uint_eq(newest()->step, net()->checkpoint.step);
	ck_assert_uint_eq(newest()->step, answer->reply.status == 0 || counters()->checkpoints_failed > 0 ? 4 : 12);
	ck_assert(!net()->rollback.holds && !on_disk_fills(net()));
	train(newest()->step + 1, newest()->step + 2, 0);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(newest()->step));
	return failed;
}

START_TEST(without_memory_on_the_way_to_the_disk_nothing_has_happened)
{
	uint64_t nth = 1;

	while (without_memory(_i, nth)) {
		teardown();
		setup();
		nth++;
	}
	ck_assert_uint_gt(nth, 1);
}
END_TEST

/* ---- whoever goes away ------------------------------------------------------------------------------------------- */

START_TEST(a_model_that_is_removed_meanwhile_is_gone_when_the_disk_lets_go)
{
	uint64_t number, removal;

	train(1, 4, 4);
	train(5, 12, 0);
	number = rollback(6);
	for (int i = 0; i < _i; i++)
		disk_do();
	removal = fake_query(&host, OP_REMOVE, "net");
	disk_settle();
	(void)fake_host_expect(&host, removal, 0);
	/* A rollback that had begun may have ended before the removal. */
	ck_assert_ptr_nonnull(fake_host_answer(&host, number));
	if (_i == 0)
		(void)fake_host_expect(&host, number, STATUS_ENOMODEL);
	ck_assert_ptr_null(net());
	ck_assert_uint_eq(service_memory_bytes(host.service), 0);
}
END_TEST

START_TEST(the_daemon_s_end_waits_for_what_is_being_read)
{
	train(1, 4, 4);
	train(5, 12, 0);
	(void)rollback(6);
	disk_do();
	service_stop(host.service, &host.now);
	ck_assert(!service_idle(host.service));
	disk_settle();
	ck_assert(service_idle(host.service));
}
END_TEST

/* ---- registrations ----------------------------------------------------------------------------------------------- */

START_TEST(a_registration_goes_back_to_the_disk)
{
	const uint64_t start_step = 7;
	uint64_t number;

	train(1, 5, 5);
	train(6, 20, 0);
	trainer.start_step = &start_step;
	trainer.rewind = "back";
	number = fake_trainer_register(&trainer);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	disk_settle();
	fake_trainer_registered(&trainer, number);
	fake_trainer_attached(&trainer, fake_trainer_attach(&trainer));
	ck_assert_uint_eq(newest()->step, 5);
	ck_assert_uint_eq(newest()->version, 21);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(5));
	ck_assert_ptr_nonnull(strstr(net()->histories.of[0], "\"rewound\",\"from\":\"step 20\""));
	ck_assert_uint_eq(push(7, 7)->reply.calls, 2);
}
END_TEST

/* ---- what goes along --------------------------------------------------------------------------------------------- */

START_TEST(averages_kept_of_later_steps_go_aside)
{
	static const char *const keeps[] = { "ema=constant:decay=0.5,snapshot=2", NULL };

	(void)fake_host_expect(&host, fake_profiles_set(&host, "net", keeps, 1000), 0);
	for (uint64_t step = 1; step <= 7; step++) {
		train(step, step, 0);
		disk_settle();
	}
	(void)expect_back(rollback(5), 5, "memory");
	disk_settle();
	ck_assert_uint_eq(back_count, 1);
	ck_assert_uint_eq(back_step, 5);
	ck_assert_uint_eq(on_disk_snapshots(net(), "ema")->step, 4);
}
END_TEST

START_TEST(history_and_marks_wait_for_the_disk_and_for_nothing_else)
{
	struct request request = { .operation = OP_CHECKPOINT_KEEP };
	uint64_t listed, marked;

	train(1, 3, 3);
	listed = fake_query(&host, OP_HISTORY, "net");
	request_set(&request, model, text_of("net"));
	request_set(&request, step, 3);
	request_set(&request, keep, true);
	marked = fake_host_ask(&host, 5000, &request, NULL, 0);
	ck_assert_ptr_null(fake_host_answer(&host, listed));
	train(4, 5, 0);
	ck_assert_uint_eq(host.file_count, 2);
	ck_assert(!service_idle(host.service));
	disk_settle();
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, listed, 0)->body, "\"versions\":[{\"step\":5,"));
	(void)fake_host_expect(&host, marked, 0);
	ck_assert(service_idle(host.service));
	/* A client that asks and goes away leaves no query behind. */
	(void)fake_query(&host, OP_HISTORY, "net");
	fake_host_gone(&host, 9999);
	disk_settle();
	ck_assert(LIST_EMPTY(&host.service->jobs));
	(void)fake_host_expect(&host, fake_query(&host, OP_HISTORY, "no/such"), STATUS_ENOMODEL);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("rollback_disk");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, a_version_on_disk_comes_back_with_all_its_facts);
	tcase_add_test(tcase, the_newer_of_memory_and_disk_is_taken);
	tcase_add_test(tcase, training_waits_while_it_is_read_and_readers_do_not);
	tcase_add_loop_test(tcase, what_is_damaged_or_gone_is_passed_over, 0, 2);
	tcase_add_test(tcase, a_checkpoint_under_the_name_of_another_is_quarantined);
	tcase_add_loop_test(tcase, norms_are_guarded_from_the_version_on_that_is_gone_back_to, 0, 2);
	tcase_add_test(tcase, when_no_checkpoint_is_left_a_rollback_changes_nothing);
	tcase_add_test(tcase, a_rollback_is_refused_when_the_disk_cannot_be_read);
	tcase_add_loop_test(tcase, a_checkpoint_of_other_profiles_is_gone_back_to, 0, 3);
	tcase_add_loop_test(tcase, without_memory_for_a_checkpoint_of_other_profiles_all_is_as_before, 0, 2);
	tcase_add_loop_test(tcase, whoever_asks_for_other_profiles_may_go_away, 0, 3);
	tcase_add_test(tcase, straight_after_a_change_of_profiles_the_disk_still_serves);
	tcase_add_test(tcase, checkpoints_of_an_average_before_are_not_gone_back_to);
	tcase_add_loop_test(tcase, a_model_that_is_removed_meanwhile_is_gone_when_the_disk_lets_go, 0, 2);
	tcase_add_test(tcase, the_daemon_s_end_waits_for_what_is_being_read);
	tcase_add_test(tcase, a_registration_goes_back_to_the_disk);
	tcase_add_loop_test(tcase, without_memory_on_the_way_to_the_disk_nothing_has_happened, 0, PHASE_COUNT);
	tcase_add_test(tcase, averages_kept_of_later_steps_go_aside);
	tcase_add_test(tcase, history_and_marks_wait_for_the_disk_and_for_nothing_else);
	return run_suite(suite_of(tcase));
}
