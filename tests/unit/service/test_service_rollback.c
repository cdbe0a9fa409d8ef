/*
 * Going back to a version that is still in memory, whoever reads, pushes or asks meanwhile, and whoever goes away.
 */
#include "tests/unit/one_rollback.h"

#include <check.h>
#include <string.h>

#include "tests/run_suite.h"

/* ---- memory ------------------------------------------------------------------------------------------------------ */

START_TEST(a_version_in_memory_becomes_the_newest_without_being_read)
{
	const struct fake_reply *answer;

	train(1, 5, 0);
	answer = expect_back(rollback(4), 4, "memory");
	ck_assert_uint_eq(answer->reply.taken, 4);
	ck_assert_uint_eq(answer->reply.version, 6);
	ck_assert_uint_eq(answer->reply.last_step, 5);
	ck_assert_uint_eq(answer->reply.updates, 3);
	ck_assert_uint_eq(seek_count, 0);
	ck_assert_uint_eq(counters()->rewinds, 1);
	/* Both the abandoned step and the result were on disk before the answer. */
	ck_assert_uint_eq(counters()->checkpoints_written, 2);
	ck_assert(disk_has(disk, "/state/checkpoints", "net%%old-"));
	ck_assert_uint_eq(net()->checkpoint.version, 6);
	ck_assert_str_eq(push(5, 5)->outcome, "applied");
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(5));
}
END_TEST

START_TEST(a_repeat_finds_what_it_went_back_to)
{
	train(1, 5, 0);
	(void)expect_back(rollback(4), 4, "memory");
	ck_assert_uint_eq(expect_back(rollback(4), 4, "memory")->reply.taken, 6);
	ck_assert_uint_eq(newest()->version, 6);
	ck_assert_uint_eq(counters()->rewinds, 1);
	disk_settle();
	(void)expect_back(rollback(1000), 4, "memory");
	ck_assert_uint_eq(seek_count, 0);
}
END_TEST

START_TEST(the_update_under_way_ends_first_and_what_waits_is_dropped)
{
	uint64_t under_way, waiting, number;

	train(1, 5, 0);
	host.prompt = false;
	under_way = push_ask(6, 100);
	fake_trainer_fill(&trainer, 1, 200);
	waiting = fake_trainer_push(&trainer, 7, 1, true);
	number = rollback(4);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	fake_host_apply(&host);
	ck_assert_str_eq(fake_host_expect(&host, under_way, 0)->outcome, "applied");
	host.prompt = true;
	(void)expect_back(number, 4, "memory");
	ck_assert_str_eq(fake_host_expect(&host, waiting, 0)->outcome, "incomplete");
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, waiting, 0)->refusal, "rolled back to an earlier step"));
	ck_assert_uint_eq(counters()->pushes_incomplete, 1);
	disk_settle();
	ck_assert_uint_eq(push(9, 9)->reply.calls, 5);
}
END_TEST

START_TEST(a_slot_on_its_way_to_disk_is_waited_for)
{
	uint64_t number, checkpoint;

	train(1, 5, 0);
	checkpoint = fake_query(&host, OP_CHECKPOINT, "net");
	train(6, 6, 0);
	number = rollback(5);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	/* A push that comes after the rollback waits for it. */
	ck_assert_ptr_null(fake_host_answer(&host, push_ask(7, 7)));
	disk_do();
	(void)fake_host_expect(&host, checkpoint, 0);
	(void)expect_back(number, 5, "memory");
}
END_TEST

START_TEST(readers_keep_the_version_that_is_gone_back_to)
{
	static struct reader readers[2];

	train(1, 4, 0);
	reader_open(&readers[0], 910);
	train(5, 5, 0);
	reader_open(&readers[1], 911);
	ck_assert_uint_eq(expect_back(rollback(4), 4, "memory")->reply.taken, 4);
	reader_check(&readers[0]);
	reader_check(&readers[1]);
	ck_assert_uint_eq(counters()->leases_revoked, 0);
	/* All three slots are in use: training waits until the first has had its time. */
	host.prompt = false;
	(void)push_ask(5, 5);
	ck_assert_uint_eq(host.apply_count, 0);
	fake_host_wait(&host, host.settings.lease_min_ms - 1);
	reader_check(&readers[0]);
	reader_check(&readers[1]);
	fake_host_wait(&host, 1);
	ck_assert_uint_eq(host.apply_count, 1);
	ck_assert_uint_eq(counters()->leases_revoked, 1);
}
END_TEST

START_TEST(without_another_slot_a_version_is_gone_back_to_when_its_readers_have_had_their_time)
{
	static struct reader reader;
	uint64_t number;

	teardown();
	start(2);
	train(1, 4, 0);
	reader_open(&reader, 910);
	train(5, 5, 0);
	number = rollback(4);
	disk_settle();
	fake_host_wait(&host, host.settings.lease_min_ms - 1);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	reader_check(&reader);
	fake_host_wait(&host, 1);
	(void)expect_back(number, 4, "memory");
	ck_assert_uint_eq(counters()->leases_revoked, 1);
}
END_TEST

/* The service makes a new slot, so that even readers whose time is over keep theirs. */
START_TEST(a_model_gets_the_slot_that_a_rollback_needs)
{
	static struct reader reader;
	uint64_t number;

	teardown();
	start_with(3, true);
	train(1, 4, 4);
	train(5, 6, 0);
	reader_open(&reader, 910);
	fake_host_wait(&host, 2 * host.settings.lease_min_ms);
	if (_i == 0) {
		train(7, 7, 0);
		(void)expect_back(rollback(6), 6, "memory");
	} else {
		/* The service finds out that it needs a slot when the update under way has ended. */
		host.prompt = false;
		(void)push_ask(7, 7);
		number = rollback(4);
		while (host.file_count > 0)
			disk_do();
		fake_host_settle(&host);
		disk_settle();
		(void)expect_back(number, 4, "disk");
	}
	reader_check(&reader);
	ck_assert_uint_eq(counters()->leases_revoked, 0);
	ck_assert_uint_eq(net()->versions.hollow, 0);
}
END_TEST

enum { COPY_ASKER_GONE, COPY_REMOVED, COPY_DEATH, COPY_ENDS };

START_TEST(a_copy_that_nobody_waits_for_changes_nothing)
{
	static struct reader reader;
	uint64_t removal = 0;

	train(1, 4, 0);
	reader_open(&reader, 910);
	train(5, 5, 0);
	host.prompt = false;
	(void)rollback(4);
	fake_host_write(&host); /* the step that is abandoned */
	ck_assert_uint_eq(host.apply_count, 1);
	ck_assert_int_eq(host.applies[0]->pass, PASS_COPY);
	if (_i == COPY_ASKER_GONE)
		fake_host_gone(&host, 5000);
	else if (_i == COPY_REMOVED)
		removal = fake_query(&host, OP_REMOVE, "net");
	else
		ck_assert_int_eq(fake_host_crash(&host), 0);
	if (_i != COPY_DEATH)
		fake_host_apply(&host);
	host.prompt = true;
	fake_host_settle(&host);
	if (_i == COPY_REMOVED) {
		disk_settle();
		(void)fake_host_expect(&host, removal, 0);
		ck_assert_ptr_null(net());
		return;
	}
	ck_assert_uint_eq(newest()->step, 5);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(5));
	reader_check(&reader);
	ck_assert(!net()->rollback.holds && !net()->update.applying);
}
END_TEST

/* ---- which version it is ----------------------------------------------------------------------------------------- */

START_TEST(a_dry_run_says_which_version_it_would_be_and_changes_nothing)
{
	const struct fake_reply *answer;
	uint64_t number, version;

	train(1, 4, 4);
	train(5, 12, 0);
	version = newest()->version;
	for (int on_disk = 0; on_disk < 2; on_disk++) {
		number = rollback_from(5000, on_disk ? 6 : 11, true);
		disk_settle();
		answer = fake_host_expect(&host, number, 0);
		ck_assert(text_equal(answer->reply.source, on_disk ? "disk" : "memory"));
		ck_assert_uint_eq(answer->reply.step, on_disk ? 4 : 11);
		ck_assert_uint_eq(answer->reply.version, version);
		ck_assert_uint_eq(newest()->version, version);
		ck_assert_uint_eq(newest()->step, 12);
	}
	ck_assert_uint_eq(fill_count, 0);
	ck_assert_uint_eq(counters()->rewinds, 0);
	ck_assert_ptr_null(net()->histories.of[0]);
}
END_TEST

/* The steps after 9 are given up, but their checkpoint stays on disk, as one that somebody has marked does. */
START_TEST(what_was_given_up_is_never_gone_back_to)
{
	const struct fake_reply *answer;
	uint64_t number;

	train(1, 20, 9);
	number = rollback(10);
	disk_settle();
	(void)expect_back(number, 9, "disk");
	disk_settle();
	disk_remove(disk, generation_path(9, newest()->version, ""));
	train(10, 30, 0);
	if (_i == 1)
		ck_assert_int_eq(fake_host_crash(&host), 0);
	number = rollback(19);
	disk_settle();
	answer = expect_back(number, 9, "disk");
	ck_assert_uint_eq(answer->reply.taken, 9);
}
END_TEST

/* A reader may keep a version in memory that was given up. */
START_TEST(what_a_reader_has_of_a_given_up_version_is_not_gone_back_to)
{
	uint64_t number;

	train(1, 5, 0);
	(void)fake_host_expect(&host, fake_view(&host, 901, "net", NULL, 0, 0), 0);
	(void)expect_back(rollback(4), 4, "memory");
	disk_settle();
	disk_remove(disk, generation_path(4, newest()->version, ""));
	train(5, 9, 0);
	number = rollback(6);
	disk_settle();
	says(fake_host_expect(&host, number, STATUS_ENOVERSION)->error, "keeps no version of step 6 or earlier");
	fake_host_gone(&host, 901);
}
END_TEST

START_TEST(straight_after_a_change_of_profiles_the_newest_version_is_there)
{
	const struct fake_reply *answer;
	uint64_t number;

	profile_added();
	number = rollback(100);
	disk_settle();
	answer = expect_back(number, 6, "memory");
	ck_assert_uint_eq(answer->reply.taken, answer->reply.version);
	number = rollback(2);
	disk_settle();
	says(fake_host_expect(&host, number, STATUS_ENOVERSION)->error, "in memory: 6");
	train(7, 8, 0);
}
END_TEST

/* ---- whoever goes away ------------------------------------------------------------------------------------------- */

START_TEST(a_rollback_whose_asker_goes_away_changes_nothing)
{
	train(1, 4, 4);
	train(5, 12, 0);
	(void)rollback(6);
	for (int i = 0; i < _i; i++)
		disk_do();
	fake_host_gone(&host, 5000);
	disk_settle();
	ck_assert_uint_eq(newest()->step, 12);
	ck_assert(!net()->rollback.holds && !on_disk_fills(net()));
	train(13, 15, 0);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(15));
	(void)expect_back(rollback(14), 14, "memory");
}
END_TEST

START_TEST(a_rollback_that_waits_too_long_lets_go)
{
	struct request request = { .operation = OP_ROLLBACK };
	uint64_t number;

	train(1, 4, 4);
	train(5, 12, 0);
	request_set(&request, model, text_of("net"));
	request_set(&request, step, 6);
	request_set(&request, timeout_ms, 500);
	number = fake_host_ask(&host, 5000, &request, NULL, 0);
	disk_do();
	fake_host_wait(&host, 1000);
	(void)fake_host_expect(&host, number, STATUS_ETIMEOUT);
	disk_settle();
	ck_assert_uint_eq(newest()->step, 12);
	train(13, 14, 0);
}
END_TEST

START_TEST(two_rollbacks_at_once_come_one_after_the_other)
{
	uint64_t first, second;

	train(1, 8, 4);
	train(9, 12, 0);
	first = rollback_from(5000, 9, false);
	second = rollback_from(5001, 6, false);
	disk_settle();
	(void)fake_host_expect(&host, first, 0);
	(void)expect_back(second, 4, "disk");
	ck_assert_uint_eq(counters()->rewinds, 2);
}
END_TEST

START_TEST(slots_that_readers_hold_are_waited_for_and_taken_back)
{
	uint64_t number;

	train(1, 4, 4);
	for (uint64_t peer = 900; peer < 903; peer++) {
		train(5 + peer - 900, 5 + peer - 900, 0);
		(void)fake_host_expect(&host, fake_view(&host, peer, "net", NULL, 0, 0), 0);
	}
	number = rollback(4);
	disk_settle();
	ck_assert_ptr_null(fake_host_answer(&host, number));
	ck_assert_uint_eq(fill_count, 0);
	fake_host_wait(&host, host.settings.lease_min_ms);
	disk_settle();
	(void)expect_back(number, 4, "disk");
	ck_assert_uint_eq(counters()->leases_revoked, 1);
}
END_TEST

/* ---- registrations ----------------------------------------------------------------------------------------------- */

START_TEST(a_registration_that_finds_nothing_leaves_the_one_before)
{
	const uint64_t start_step = 3;
	struct fake_trainer other;
	uint64_t number;

	train(1, 5, 5);
	train(6, 9, 0);
	fake_trainer_init(&other, &host, "net", fake_manifest(0, 1));
	memcpy(other.profiles, trainer.profiles, sizeof other.profiles);
	other.profile_count = 2;
	other.start_step = &start_step;
	other.rewind = "back";
	number = fake_trainer_register(&other);
	disk_settle();
	says(fake_host_expect(&host, number, STATUS_ENOVERSION)->error,
	     "on disk: step 5). To keep the EMA of step 9 and train on, pass rewind=continue");
	train(10, 12, 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("rollback");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, a_version_in_memory_becomes_the_newest_without_being_read);
	tcase_add_test(tcase, a_repeat_finds_what_it_went_back_to);
	tcase_add_test(tcase, the_update_under_way_ends_first_and_what_waits_is_dropped);
	tcase_add_test(tcase, a_slot_on_its_way_to_disk_is_waited_for);
	tcase_add_test(tcase, readers_keep_the_version_that_is_gone_back_to);
	tcase_add_loop_test(tcase, a_model_gets_the_slot_that_a_rollback_needs, 0, 2);
	tcase_add_test(tcase, without_another_slot_a_version_is_gone_back_to_when_its_readers_have_had_their_time);
	tcase_add_loop_test(tcase, a_copy_that_nobody_waits_for_changes_nothing, 0, COPY_ENDS);
	tcase_add_test(tcase, a_dry_run_says_which_version_it_would_be_and_changes_nothing);
	tcase_add_loop_test(tcase, what_was_given_up_is_never_gone_back_to, 0, 2);
	tcase_add_test(tcase, what_a_reader_has_of_a_given_up_version_is_not_gone_back_to);
	tcase_add_test(tcase, straight_after_a_change_of_profiles_the_newest_version_is_there);
	tcase_add_loop_test(tcase, a_rollback_whose_asker_goes_away_changes_nothing, 0, 3);
	tcase_add_test(tcase, a_rollback_that_waits_too_long_lets_go);
	tcase_add_test(tcase, two_rollbacks_at_once_come_one_after_the_other);
	tcase_add_test(tcase, slots_that_readers_hold_are_waited_for_and_taken_back);
	tcase_add_test(tcase, a_registration_that_finds_nothing_leaves_the_one_before);
	return run_suite(suite_of(tcase));
}
