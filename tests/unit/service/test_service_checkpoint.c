/*
 * Checkpoints through the whole service: when one begins, what it says, what a failure does, and what becomes of it when its model
 * goes.
 */
#include "tests/unit/one_checkpoint.h"

#include <check.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "tests/run_suite.h"

START_TEST(how_many_checkpoints_stay_is_set_for_all_and_by_the_model_s_name)
{
	const struct defaults defaults = { .pattern = "run42/*", .stride = 1, .checkpoint_keep_count = 5 };

	host.settings.checkpoint_keep_count = 3;
	host.settings.checkpoint_keep_steps = 1000;
	service_reconfigure(host.service, &host.now, &host.settings);
	push_until(1, 3);
	fake_host_wait(&host, INTERVAL_MS);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->keep_count, 3);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->keep_steps, 1000);
	fake_host_write(&host);
	host.settings.defaults = &defaults;
	host.settings.default_count = 1;
	service_reconfigure(host.service, &host.now, &host.settings);
	push(4);
	fake_host_wait(&host, INTERVAL_MS);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->keep_count, 5);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->keep_steps, 1000);
	fake_host_write(&host);
}
END_TEST

START_TEST(a_checkpoint_is_due_when_the_interval_is_over_and_there_is_something_new)
{
	push_until(1, 3);
	fake_host_wait(&host, INTERVAL_MS - 1);
	ck_assert_uint_eq(host.file_count, 0);
	fake_host_wait(&host, 1);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.step, 3);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.version, 3);
	ck_assert_str_eq(queued(JOB_SAVE)->directory, "run42%net");
	ck_assert(saving(SAVE_CHECKPOINT)->is_first);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->keep_count, 2);
	fake_host_write(&host);
	ck_assert_uint_eq(counters()->checkpoints_written, 1);
	fake_host_wait(&host, 10 * INTERVAL_MS);
	ck_assert_uint_eq(host.file_count, 0);
	push(4);
	fake_host_wait(&host, 1);
	ck_assert(!saving(SAVE_CHECKPOINT)->is_first);
	fake_host_write(&host);
}
END_TEST

START_TEST(a_checkpoint_is_due_after_so_many_updates)
{
	host.settings.checkpoint_updates = 4;
	fake_host_finish(&host);
	fake_host_init(&host);
	host.state_dir = "/state";
	host.holds_files = true;
	host.settings.checkpoint_updates = 4;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	fake_trainer_join(&trainer);
	push_until(1, 3);
	ck_assert_uint_eq(host.file_count, 0);
	push(4);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.step, 4);
	push_until(5, 6);
	fake_host_write(&host);
	ck_assert_uint_eq(host.file_count, 0);
	push_until(7, 8);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.step, 8);
	fake_host_write(&host);
}
END_TEST

START_TEST(a_slot_stays_as_it_is_until_it_is_written_while_updates_go_on)
{
	uint64_t number, sum;

	push_until(1, 5);
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	ck_assert_ptr_null(fake_host_answer(&host, number));
	sum = layout_checksum(saving(SAVE_CHECKPOINT)->files[1].bytes, saving(SAVE_CHECKPOINT)->files[1].byte_count);
	push_until(6, 60);
	ck_assert_uint_eq(layout_checksum(saving(SAVE_CHECKPOINT)->files[1].bytes,
	                                  saving(SAVE_CHECKPOINT)->files[1].byte_count), sum);
	disk_save(SAVE_CHECKPOINT);
	ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.step, 5);
	ck_assert_uint_eq(host.file_count, 0);
}
END_TEST

START_TEST(a_request_is_answered_when_the_checkpoint_is_on_disk_and_at_once_when_it_was)
{
	uint64_t early = fake_query(&host, OP_CHECKPOINT, "run42/net"), first, second;

	(void)fake_host_expect(&host, early, STATUS_ENOVERSION);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NULL), 0);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "no/such"), STATUS_ENOMODEL);
	push(1);
	first = fake_query(&host, OP_CHECKPOINT, NULL);
	push(2);
	second = fake_query(&host, OP_CHECKPOINT, "run42/net");
	fake_host_write(&host);
	(void)fake_host_expect(&host, first, 0);
	ck_assert_ptr_null(fake_host_answer(&host, second));
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.step, 2);
	fake_host_write(&host);
	ck_assert_uint_eq(fake_host_expect(&host, second, 0)->reply.step, 2);
	ck_assert_uint_eq(fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "run42/net"), 0)->reply.version, 2);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, NULL), 0);
	ck_assert_uint_eq(counters()->checkpoints_written, 2);
}
END_TEST

START_TEST(a_model_whose_profiles_have_changed_is_written_on_request)
{
	static const char *const MORE[] = { "fast=constant:decay=0.1", NULL };
	uint64_t number;

	push(1);
	(void)fake_host_expect(&host, fake_profiles_set(&host, "run42/net", MORE, 1000), 0);
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->file_count, 2);
	fake_host_write(&host);
	ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.step, 1);
	push(2);
	checkpoint_write();
	(void)fake_host_expect(&host, fake_profile_remove(&host, "run42/net", "fast", 1000), 0);
	host.holds_files = false;
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	fake_host_settle(&host);
	ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.step, 2);
}
END_TEST

/* The first update after a change of profiles frees the version before it, whichever of the two has begun first. */
START_TEST(the_version_before_a_change_of_profiles_is_not_freed_while_it_is_written)
{
	static const char *const MORE[] = { "fast=constant:decay=0.1", NULL };
	struct request score = { .operation = OP_SCORE };
	uint64_t scored, pushed = 0;

	push(1);
	(void)fake_host_expect(&host, fake_profiles_set(&host, "run42/net", MORE, 1000), 0);
	(void)fake_host_expect(&host, fake_view(&host, 900, "run42/net", "ema", 0, 0), 0);
	request_set(&score, model, text_of("run42/net"));
	request_set(&score, profile, text_of("ema"));
	request_set(&score, step, 1);
	request_set(&score, score, text_of("accuracy"));
	request_set(&score, value, 0.5);
	host.prompt = false;
	if (_i == 0)
		pushed = fake_trainer_push(&trainer, 2, 0, true);
	scored = fake_host_ask(&host, 900, &score, NULL, 0);
	if (_i == 1)
		pushed = fake_trainer_push(&trainer, 2, 0, true);
	ck_assert_uint_eq(host.apply_count + host.file_count, 1);
	host.holds_files = false;
	fake_host_settle(&host);
	(void)fake_host_expect(&host, scored, 0);
	(void)fake_host_expect(&host, pushed, 0);
}
END_TEST

START_TEST(a_failure_is_told_counted_and_tried_again_later_and_later)
{
	static const uint64_t waits_ms[] = {
		1000, 2000, 4000, 8000, 16000, 32000, 64000, 128000, 256000, 300000, 300000,
	};
	uint64_t number;

	push(1);
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	host.file_status = -ENOSPC;
	fake_host_write(&host);
	(void)fake_host_expect(&host, number, -ENOSPC);
	ck_assert_ptr_nonnull(strstr(fake_host_answer(&host, number)->error, "cannot be written"));
	for (size_t i = 0; i < sizeof waits_ms / sizeof waits_ms[0]; i++) {
		ck_assert_uint_eq(counters()->checkpoints_failed, i + 1);
		ck_assert_uint_eq(host.file_count, 0);
		push(i + 2);
		fake_host_wait(&host, waits_ms[i] - 1);
		ck_assert_uint_eq(host.file_count, 0);
		fake_host_wait(&host, 1);
		(void)saving(SAVE_CHECKPOINT);
		fake_host_write(&host);
	}
	/* A request has the checkpoint written at once, not at the next try. */
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	host.file_status = 0;
	fake_host_write(&host);
	(void)fake_host_expect(&host, number, 0);
	ck_assert_uint_eq(counters()->checkpoints_written, 1);
}
END_TEST

START_TEST(the_end_writes_what_is_newer_and_tries_once)
{
	push_until(1, 3);
	service_stop(host.service, &host.now);
	ck_assert(!service_idle(host.service));
	ck_assert(service_checkpointing(host.service));
	host.file_status = -EIO;
	fake_host_write(&host);
	ck_assert_uint_eq(host.file_count, 0);
	ck_assert(service_idle(host.service));
	host.file_status = 0;
}
END_TEST

START_TEST(a_removed_model_does_not_come_back)
{
	uint64_t first, second;

	push(1);
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	fake_host_write(&host);
	first = fake_query(&host, OP_REMOVE, "run42/net");
	second = fake_query(&host, OP_REMOVE, "run42/net");
	ck_assert_str_eq(queued(JOB_REMOVE)->directory, "run42%net");
	ck_assert(!service_idle(host.service));
	/* If the daemon died now, the next one might find the model again, so nobody is told yet that it is gone. */
	ck_assert_ptr_null(fake_host_answer(&host, first));
	fake_host_write(&host);
	(void)fake_host_expect(&host, first, 0);
	disk_do(JOB_REMOVE);
	ck_assert(service_idle(host.service));
	(void)fake_host_expect(&host, second, STATUS_ENOMODEL);
}
END_TEST

START_TEST(a_removal_waits_for_the_checkpoint_under_way_and_no_other_begins)
{
	uint64_t number;

	push(1);
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	number = fake_query(&host, OP_REMOVE, "run42/net");
	push(2);
	fake_host_write(&host);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	ck_assert_str_eq(queued(JOB_REMOVE)->directory, "run42%net");
	fake_host_write(&host);
	ck_assert_uint_eq(host.file_count, 0);
	(void)fake_host_expect(&host, number, 0);
}
END_TEST

START_TEST(a_model_that_is_replaced_while_an_update_waits_for_readers_is_written_with_that_update)
{
	struct fake_trainer successor;
	uint64_t number;

	/* Readers lease all slots, so that an update waits when the model is replaced. */
	for (uint64_t step = 1; step <= 3; step++) {
		push(step);
		(void)fake_host_expect(&host, fake_view(&host, 50 + step, "run42/net", NULL, 0, 0), 0);
	}
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	(void)fake_trainer_push(&trainer, 4, 0, false);
	ck_assert_uint_eq(host.apply_count, 0);
	ck_assert_uint_ne(service_due_ms(host.service), UINT64_MAX);
	fake_trainer_init(&successor, &host, "run42/net", fake_manifest(0, 1));
	successor.resume = "never";
	number = fake_trainer_register(&successor);
	disk_save(SAVE_CHECKPOINT);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	fake_host_wait(&host, 2 * host.settings.lease_min_ms);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.step, 4);
	fake_host_write(&host);
	fake_host_settle(&host);
	(void)fake_host_expect(&host, number, 0);
}
END_TEST

START_TEST(a_removal_fails_if_the_checkpoints_cannot_be_deleted)
{
	uint64_t number;

	push(1);
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	fake_host_write(&host);
	number = fake_query(&host, OP_REMOVE, "run42/net");
	host.file_status = -EROFS;
	fake_host_write(&host);
	(void)fake_host_expect(&host, number, -EROFS);
	ck_assert(service_idle(host.service));
}
END_TEST

START_TEST(an_end_is_not_put_off_by_who_goes_on_changing_models)
{
	uint64_t begun;

	push(1);
	begun = fake_query(&host, OP_REMOVE, "run42/net");
	fake_host_expect(&host, begun, 0);
	fake_trainer_join(&trainer);
	push(1);
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	fake_host_write(&host);
	begun = fake_query(&host, OP_REMOVE, "run42/net");
	service_stop(host.service, &host.now);
	/* A removal that has begun goes on, although nobody waits for it any more. Afterwards nothing else begins. */
	fake_host_expect(&host, begun, STATUS_ESHUTDOWN);
	ck_assert_str_eq(queued(JOB_REMOVE)->directory, "run42%net");
	fake_host_write(&host);
	ck_assert(service_idle(host.service));
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "run42/net"), STATUS_ESHUTDOWN);
	ck_assert_uint_eq(host.file_count, 0);
	ck_assert(service_idle(host.service));
}
END_TEST

START_TEST(without_a_state_directory_there_are_no_checkpoints)
{
	fake_host_finish(&host);
	fake_host_init(&host);
	host.settings.checkpoint_interval_ms = INTERVAL_MS;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "run42/net", fake_manifest(0, 1));
	fake_trainer_join(&trainer);
	push(1);
	ck_assert_uint_eq(service_due_ms(host.service), UINT64_MAX);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "run42/net"), STATUS_EARGUMENT);
	service_stop(host.service, &host.now);
	ck_assert(service_idle(host.service));
}
END_TEST

static void attributes_set(const char *json)
{
	struct request request = { .operation = OP_ATTRIBUTES };

	request_set(&request, model, text_of(trainer.model));
	request_set(&request, rank, trainer.rank);
	request_set(&request, client, trainer.client);
	request_set(&request, epoch, trainer.epoch);
	request_set(&request, sequence, 0);
	request_set(&request, attributes, text_of(json));
	(void)fake_host_expect(&host, fake_host_ask(&host, trainer.peer, &request, NULL, 0), 0);
}

static void shown_has(const char *words)
{
	const char *text = fake_host_expect(&host, fake_query(&host, OP_SHOW, "run42/net"), 0)->body;

	ck_assert_msg(strstr(text, words) != NULL, "%s", text);
}

START_TEST(what_is_said_of_a_model_after_its_checkpoint_is_written_beside_the_same_averages)
{
	push_until(1, 9);
	fake_host_wait(&host, INTERVAL_MS);
	disk_save(SAVE_CHECKPOINT);
	fake_host_wait(&host, INTERVAL_MS);
	ck_assert_uint_eq(host.file_count, 0);
	attributes_set("{\"lr\":0.5}");
	fake_host_wait(&host, 1);
	disk_save(SAVE_MANIFEST);
	fake_host_wait(&host, 10 * INTERVAL_MS);
	ck_assert_uint_eq(host.file_count, 0);
	/* At its end the daemon also writes down the choices of a trainer that has registered again. */
	trainer.guards = "nonfinite=refuse,loss_max=7";
	trainer.policy = "coalesce";
	trainer.stride = 3;
	fake_trainer_join(&trainer);
	service_stop(host.service, &host.now);
	ck_assert(!service_idle(host.service));
	disk_save(SAVE_MANIFEST);
	ck_assert(service_idle(host.service));
	restart();
	(void)disk_find("run42/net");
	disk_do(JOB_READ);
	shown_has("\"lr\":0.5");
	shown_has("loss_max=7");
	shown_has("coalesce");
	shown_has("\"stride\":3");
	ck_assert_uint_eq(counters()->checkpoints_bad, 0);
	/* The recovered model is on disk already. Later changes are written there, too. */
	ck_assert_uint_eq(host.file_count, 0);
	fake_trainer_join(&trainer);
	attributes_set("{\"lr\":0.25}");
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	disk_save(SAVE_MANIFEST);
}
END_TEST

START_TEST(a_request_brings_what_is_said_to_disk_too_and_a_newer_version_all_of_it)
{
	uint64_t number;

	push(1);
	checkpoint_write();
	attributes_set("{\"a\":1}");
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	ck_assert_ptr_null(fake_host_answer(&host, number));
	/* A change that comes while the manifest is being written waits for the next time. */
	attributes_set("{\"a\":2}");
	disk_save(SAVE_MANIFEST);
	(void)fake_host_expect(&host, number, 0);
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	disk_save(SAVE_MANIFEST);
	(void)fake_host_expect(&host, number, 0);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "run42/net"), 0);
	attributes_set("{\"a\":3}");
	push(2);
	(void)fake_query(&host, OP_CHECKPOINT, "run42/net");
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.version, 2);
	fake_host_write(&host);
}
END_TEST

START_TEST(a_generation_that_somebody_removed_is_written_whole)
{
	uint64_t number;

	push(1);
	checkpoint_write();
	attributes_set("{\"a\":1}");
	number = fake_query(&host, OP_CHECKPOINT, "run42/net");
	host.file_status = -EIO;
	(void)saving(SAVE_MANIFEST);
	fake_host_write(&host);
	(void)fake_host_expect(&host, number, -EIO);
	fake_host_wait(&host, 1000);
	host.file_status = -ENOENT;
	(void)saving(SAVE_MANIFEST);
	fake_host_write(&host);
	host.file_status = 0;
	fake_host_wait(&host, 2000);
	ck_assert_uint_eq(saving(SAVE_CHECKPOINT)->name.version, 1);
	ck_assert(!saving(SAVE_CHECKPOINT)->is_first);
	fake_host_write(&host);
	ck_assert_uint_eq(counters()->checkpoints_failed, 2);
	ck_assert_uint_eq(counters()->checkpoints_written, 2);
}
END_TEST

static void summary_is(const char *wanted)
{
	char text[256];

	service_summary(host.service, &host.now, text, sizeof text);
	ck_assert_str_eq(text, wanted);
}

START_TEST(the_line_for_people_tells_of_the_last_checkpoint)
{
	char head[64], line[256];
	uint64_t number = 0;

	push_until(1, 3);
	service_summary(host.service, &host.now, head, sizeof head);
	ck_assert_msg(strncmp(head, "1 model, step 3, lag 0, ", 24) == 0 && strstr(head, " MiB") + 4 == head + strlen(head),
	              "%s", head);
	status_has("\"checkpoint\":{\"model\":null,\"step\":null,\"written_us\":null,\"writing\":[],\"failing\":null,");
	(void)fake_query(&host, OP_CHECKPOINT, NULL);
	for (uint32_t i = 0; i < host.files[0]->save.file_count; i++)
		number += host.files[0]->save.files[i].byte_count;
	snprintf(line, sizeof line, "\"writing\":[{\"model\":\"run42/net\",\"bytes\":%" PRIu64 ",\"written_bytes\":7}]",
	         number);
	atomic_store(&host.files[0]->moved_bytes, 7);
	status_has(line);
	fake_host_write(&host);
	for (size_t i = 0; i < 6; i++) {
		static const struct {
			uint64_t wait_ms;
			const char *age;
		} rows[] = {
			{ 0, "0 s" }, { 1999, "1 s" }, { 118000, "119 s" }, { 1000, "2 min" }, { 7080000, "2 h" },
			{ 2 * 86400000 - 7200000, "2 d" },
		};

		fake_host_wait(&host, rows[i].wait_ms);
		snprintf(line, sizeof line, "%s, checkpoint %s ago", head, rows[i].age);
		summary_is(line);
	}
	status_has("\"checkpoint\":{\"model\":\"run42/net\",\"step\":3,\"written_us\":1");
	push(4);
	number = host.file_count;
	ck_assert_uint_eq(number, 1); /* due at once, because the interval was over long ago */
	host.file_status = -ENOSPC;
	fake_host_write(&host);
	host.file_status = 0;
	service_summary(host.service, &host.now, line, sizeof line);
	ck_assert_msg(strstr(line, ", checkpoint of run42/net failing: writing 'it': it cannot be written"), "%s", line);
	status_has("\"failing\":\"run42/net\",\"failures\":1,\"error\":\"writing");
	/* With little room the summary is cut. */
	for (size_t capacity = 1; capacity < 100; capacity++) {
		service_summary(host.service, &host.now, line, capacity);
		ck_assert_uint_lt(strlen(line), capacity);
	}
	fake_host_wait(&host, 1000);
	fake_host_write(&host);
	service_summary(host.service, &host.now, line, sizeof line);
	ck_assert_ptr_nonnull(strstr(line, ", checkpoint 0 s ago"));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("checkpoint");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, how_many_checkpoints_stay_is_set_for_all_and_by_the_model_s_name);
	tcase_add_test(tcase, a_checkpoint_is_due_when_the_interval_is_over_and_there_is_something_new);
	tcase_add_test(tcase, a_checkpoint_is_due_after_so_many_updates);
	tcase_add_test(tcase, a_slot_stays_as_it_is_until_it_is_written_while_updates_go_on);
	tcase_add_test(tcase, a_request_is_answered_when_the_checkpoint_is_on_disk_and_at_once_when_it_was);
	tcase_add_test(tcase, a_model_whose_profiles_have_changed_is_written_on_request);
	tcase_add_loop_test(tcase, the_version_before_a_change_of_profiles_is_not_freed_while_it_is_written, 0, 2);
	tcase_add_test(tcase, a_failure_is_told_counted_and_tried_again_later_and_later);
	tcase_add_test(tcase, the_end_writes_what_is_newer_and_tries_once);
	tcase_add_test(tcase, a_removed_model_does_not_come_back);
	tcase_add_test(tcase, a_removal_waits_for_the_checkpoint_under_way_and_no_other_begins);
	tcase_add_test(tcase, a_model_that_is_replaced_while_an_update_waits_for_readers_is_written_with_that_update);
	tcase_add_test(tcase, a_removal_fails_if_the_checkpoints_cannot_be_deleted);
	tcase_add_test(tcase, an_end_is_not_put_off_by_who_goes_on_changing_models);
	tcase_add_test(tcase, without_a_state_directory_there_are_no_checkpoints);
	tcase_add_test(tcase, what_is_said_of_a_model_after_its_checkpoint_is_written_beside_the_same_averages);
	tcase_add_test(tcase, a_request_brings_what_is_said_to_disk_too_and_a_newer_version_all_of_it);
	tcase_add_test(tcase, a_generation_that_somebody_removed_is_written_whole);
	tcase_add_test(tcase, the_line_for_people_tells_of_the_last_checkpoint);
	return run_suite(suite_of(tcase));
}
