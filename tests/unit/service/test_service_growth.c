/*
 * A model takes the memory that it needs: two slots and one stage, and more of them when something asks for them.
 */
#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/limits.h"
#include "tests/unit/one_service.h"

#include <check.h>

#include "daemon/core/model/memory/growth.h"
#include "daemon/core/model/memory/segments.h"
#include "tests/run_suite.h"

enum { READER = 900, OTHER_READER = 901 };

static struct fake_trainer trainer;

static void setup(void)
{
	fake_host_init(&host);
	host.settings.grows = true;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	trainer.reserves = true;
}

static struct model *model(void)
{
	return service_find(host.service, "net", 3);
}

/* Of one slot, without what it always has; of one stage. */
static uint64_t averages_bytes(void)
{
	return model()->geometry->notes_offset - LAYOUT_PAGE_BYTES;
}

static uint32_t whole_slots(void)
{
	return model()->slot_count - (uint32_t)__builtin_popcount(model()->versions.hollow);
}

static uint32_t state_of(uint32_t stage)
{
	return ((const struct stage_header *)(const void *)trainer.stages)->state[stage];
}

/* What counts is what is there, as long as the trainer is. */
static void bytes_check(void)
{
	ck_assert_uint_eq(service_memory_bytes(host.service), host.segment_bytes);
	ck_assert_uint_eq(segments_bytes(model()), host.segment_bytes);
}

/* Pushes a snapshot of one value and waits for it. */
static uint64_t push(uint64_t step, uint32_t stage, bool wait)
{
	fake_trainer_fill(&trainer, stage, (float)step);
	return fake_trainer_push(&trainer, step, stage, wait);
}

static void train(uint64_t step)
{
	fake_host_expect(&host, push(step, 0, true), 0);
}

static void limit(uint64_t bytes)
{
	host.settings.memory_bytes_max = bytes;
	service_reconfigure(host.service, &host.now, &host.settings);
}

/* ---- slots ------------------------------------------------------------------------------------------------------- */

START_TEST(a_trainer_that_waits_and_nobody_who_reads_need_two_slots_and_a_stage)
{
	uint64_t bytes;

	fake_trainer_join(&trainer);
	bytes = host.segment_bytes;
	ck_assert_uint_eq(whole_slots(), 2);
	ck_assert_uint_eq(state_of(0), STAGE_FREE);
	ck_assert_uint_eq(state_of(1), STAGE_UNMADE);
	for (uint64_t step = 1; step < 20; step++) {
		train(step);
		(void)fake_average(&host, "net", NULL);
	}
	ck_assert_uint_eq(host.segment_bytes, bytes);
	bytes_check();
}
END_TEST

START_TEST(an_update_gets_another_slot_before_a_reader_loses_its_version)
{
	const struct fake_reply *view;
	const struct slot_header *slot;
	uint64_t bytes, fence;

	fake_trainer_join(&trainer);
	train(1);
	bytes = host.segment_bytes;
	view = fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	slot = (const void *)fake_host_map(&host, view->fd);
	fence = view->reply.fence;
	/* It has had its guaranteed time, and keeps its version all the same. */
	fake_host_wait(&host, 2 * host.settings.lease_min_ms);
	train(2);
	ck_assert_uint_eq(host.segment_bytes, bytes);
	for (uint64_t step = 3; step < 8; step++)
		train(step);
	ck_assert_uint_eq(slot->fence, fence);
	ck_assert_uint_eq(slot->step, 1);
	ck_assert_uint_eq(host.segment_bytes, bytes + averages_bytes());
	bytes_check();
	/* 1, 1.5, 2.25, ... */
	ck_assert_float_eq(fake_average(&host, "net", NULL), 6.015625F);
}
END_TEST

START_TEST(a_slot_that_is_not_needed_is_given_back)
{
	uint64_t bytes;
	float average;

	fake_trainer_join(&trainer);
	train(1);
	bytes = host.segment_bytes;
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(2);
	train(3);
	/* Whoever needs it now and then keeps it. */
	fake_host_wait(&host, GROWTH_SPARE_MS);
	fake_host_gone(&host, READER);
	fake_host_wait(&host, GROWTH_SPARE_MS - 1);
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(4);
	train(5);
	fake_host_gone(&host, READER);
	fake_host_wait(&host, GROWTH_SPARE_MS - 1);
	ck_assert_uint_eq(host.segment_bytes, bytes + averages_bytes());
	average = fake_average(&host, "net", NULL);
	fake_host_wait(&host, 1);
	ck_assert_uint_eq(host.segment_bytes, bytes);
	ck_assert_float_eq(fake_average(&host, "net", NULL), average);
	for (uint64_t step = 6; step < 12; step++)
		train(step);
	ck_assert_uint_eq(host.segment_bytes, bytes);
	bytes_check();
}
END_TEST

/* Where the room is missing: in the daemon's limit, or on the host. */
static void room_end(bool is_limit)
{
	if (is_limit)
		limit(service_memory_bytes(host.service));
	host.memory_status = is_limit ? 0 : STATUS_EMEMORY;
}

START_TEST(without_room_an_update_waits_for_a_reader_as_ever)
{
	uint64_t complaints, number;

	fake_trainer_join(&trainer);
	train(1);
	room_end(_i);
	complaints = host.complaint_count;
	for (uint64_t step = 2; step < 8; step += 2) {
		fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
		train(step);
		number = push(step + 1, 0, true);
		ck_assert_ptr_null(fake_host_answer(&host, number));
		fake_host_wait(&host, host.settings.lease_min_ms - 1);
		ck_assert_ptr_null(fake_host_answer(&host, number));
		fake_host_wait(&host, 1);
		fake_host_expect(&host, number, 0);
		fake_host_gone(&host, READER);
	}
	/* The lack of memory and the wait for the reader are each logged once. */
	ck_assert_uint_eq(host.complaint_count, complaints + 2);
	ck_assert_uint_eq(whole_slots(), 2);
	bytes_check();
	/* As soon as there is room, nobody has to wait. */
	limit(UINT64_C(1) << 30);
	host.memory_status = 0;
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(8);
	train(9);
	ck_assert_uint_eq(whole_slots(), 3);
}
END_TEST

START_TEST(an_unnamed_model_gives_way_to_another_slot)
{
	struct fake_trainer other;

	fake_trainer_init(&other, &host, "Net-1", fake_manifest(0, 1));
	other.unnamed = other.reserves = true;
	fake_trainer_join(&other);
	fake_host_expect(&host, fake_trainer_push(&other, 1, 0, true), 0);
	fake_host_gone(&host, other.peer);
	fake_trainer_join(&trainer);
	limit(service_memory_bytes(host.service));
	train(1);
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(2);
	train(3);
	ck_assert_uint_eq(whole_slots(), 3);
	ck_assert_ptr_null(service_find(host.service, "Net-1", 5));
}
END_TEST

START_TEST(other_profiles_need_no_more_slots)
{
	fake_trainer_join(&trainer);
	train(1);
	fake_host_expect(&host, fake_profiles_set(&host, "net", (const char *const[]){ "b=swa", NULL }, 0), 0);
	for (uint64_t step = 2; step < 8; step++)
		train(step);
	ck_assert_uint_eq(whole_slots(), 2);
	bytes_check();
}
END_TEST

/* ---- stages ------------------------------------------------------------------------------------------------------ */

/* A push while the one before is averaged. The request that waits for a stage. */
static uint64_t overtake(uint64_t step)
{
	fake_host_expect(&host, push(step, 0, false), 0);
	return fake_trainer_reserve(&trainer, 100000);
}

START_TEST(a_trainer_that_always_waits_gets_another_stage)
{
	uint64_t bytes, number;

	fake_trainer_join(&trainer);
	bytes = host.segment_bytes;
	host.prompt = false;
	/* Now and then it waits until the update is through. */
	for (uint64_t step = 1; step < 10; step += 2) {
		number = overtake(step);
		ck_assert_uint_eq(host.order_count, 0);
		ck_assert_ptr_null(fake_host_answer(&host, number));
		fake_host_settle(&host);
		ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.stage, 0);
		fake_host_expect(&host, push(step + 1, 0, false), 0);
		fake_host_settle(&host);
		fake_host_expect(&host, push(step + 1, 0, false), 0);
	}
	(void)overtake(11);
	fake_host_settle(&host);
	number = overtake(12);
	ck_assert_uint_eq(host.order_count, 1);
	fake_host_make(&host);
	ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.stage, 1);
	ck_assert_uint_eq(state_of(1), STAGE_FREE);
	ck_assert_uint_eq(host.segment_bytes, bytes + trainer.stage_stride);
	bytes_check();
	fake_host_expect(&host, push(13, 1, false), 0);
	fake_host_settle(&host);
	ck_assert_uint_eq(versions_newest(&model()->versions)->step, 13);
	/* With him it goes. */
	fake_host_gone(&host, trainer.peer);
	fake_host_settle(&host);
	ck_assert_uint_eq(service_memory_bytes(host.service), bytes);
	host.prompt = true;
	fake_trainer_join(&trainer);
	ck_assert_uint_eq(host.segment_bytes, bytes);
}
END_TEST

START_TEST(a_rank_that_waits_for_another_one_gets_a_stage_at_once)
{
	struct fake_trainer ranks[2];

	for (uint32_t r = 0; r < 2; r++) {
		fake_trainer_init(&ranks[r], &host, "sharded", fake_manifest(r, 2));
		ranks[r].rank = r;
		ranks[r].world = 2;
		ranks[r].reserves = true;
		fake_trainer_registered(&ranks[r], fake_trainer_register(&ranks[r]));
	}
	for (uint32_t r = 0; r < 2; r++)
		fake_trainer_attached(&ranks[r], fake_trainer_attach(&ranks[r]));
	fake_host_expect(&host, fake_trainer_push(&ranks[0], 1, 0, false), 0);
	ck_assert_uint_eq(fake_host_expect(&host, fake_trainer_reserve(&ranks[0], 0), 0)->reply.stage, 1);
	fake_host_expect(&host, fake_trainer_push(&ranks[0], 2, 1, false), 0);
	fake_host_expect(&host, fake_trainer_push(&ranks[1], 1, 0, true), 0);
	fake_host_expect(&host, fake_trainer_push(&ranks[1], 2, 0, true), 0);
	ck_assert_uint_eq(host.service->counters.versions_published, 2);
}
END_TEST

START_TEST(without_room_a_trainer_waits_for_the_update)
{
	uint64_t complaints, number;

	fake_trainer_join(&trainer);
	room_end(_i);
	complaints = host.complaint_count;
	host.prompt = false;
	for (uint64_t step = 1; step < 8; step++) {
		number = overtake(step);
		while (host.order_count > 0)
			fake_host_make(&host);
		ck_assert_ptr_null(fake_host_answer(&host, number));
		fake_host_apply(&host);
		ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.stage, 0);
	}
	ck_assert_uint_eq(host.complaint_count, complaints + 1);
	ck_assert_uint_eq(state_of(1), STAGE_UNMADE);
	bytes_check();
}
END_TEST

START_TEST(who_does_not_ask_gets_all_stages_at_once)
{
	uint64_t bytes;

	fake_trainer_join(&trainer);
	bytes = host.segment_bytes;
	/* One of an earlier library, and one that never waits. */
	trainer.reserves = _i;
	trainer.policy = _i ? "coalesce" : NULL;
	fake_trainer_join(&trainer);
	ck_assert_uint_eq(state_of(1), STAGE_FREE);
	ck_assert_uint_eq(host.segment_bytes, bytes + trainer.stage_stride);
	bytes_check();
	/* He begins where there is room for one alone, too. */
	limit(bytes);
	fake_trainer_join(&trainer);
	ck_assert_uint_eq(state_of(1), STAGE_UNMADE);
	bytes_check();
	train(1);
}
END_TEST

/* ---- the next daemon --------------------------------------------------------------------------------------------- */

static void crash(void)
{
	uint64_t complaints = host.complaint_count;

	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_eq(host.complaint_count, complaints);
	ck_assert_ptr_nonnull(model());
	/* What is on its way counts already. */
	if (host.order_count == 0)
		bytes_check();
}

START_TEST(the_next_daemon_finds_what_was_there_and_no_more)
{
	fake_trainer_join(&trainer);
	train(1);
	crash();
	ck_assert_uint_eq(whole_slots(), 2);
	ck_assert_uint_eq(state_of(1), STAGE_UNMADE);
	fake_trainer_attached(&trainer, fake_trainer_attach(&trainer));
	train(2);
	/* Now with all of them, each of which holds something. */
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(3);
	train(4);
	host.prompt = false;
	(void)overtake(5);
	fake_host_settle(&host);
	(void)overtake(6);
	fake_host_make(&host);
	fake_host_expect(&host, push(7, 1, false), 0);
	host.prompt = true;
	crash();
	ck_assert_uint_eq(whole_slots(), 3);
	ck_assert_uint_eq(state_of(1), STAGE_FREE);
	ck_assert_uint_eq(versions_newest(&model()->versions)->step, 7);
}
END_TEST

START_TEST(what_was_on_its_way_is_asked_for_again)
{
	uint64_t number;

	fake_trainer_join(&trainer);
	train(1);
	fake_host_expect(&host, fake_view(&host, READER, "net", NULL, 0, 0), 0);
	train(2);
	host.prompt = false;
	fake_host_expect(&host, push(3, 0, false), 0);
	ck_assert_uint_eq(host.order_count, 1);
	/* The reader's lease is kept for it: the accepted snapshot needs the slot again. */
	crash();
	ck_assert_uint_eq(host.order_count, 1);
	fake_host_settle(&host);
	ck_assert_uint_eq(versions_newest(&model()->versions)->step, 3);
	fake_trainer_attached(&trainer, fake_trainer_attach(&trainer));
	for (uint64_t step = 4; step < 6; step++) {
		number = overtake(step);
		if (step == 4)
			fake_host_settle(&host);
	}
	ck_assert_uint_eq(host.order_count, 1);
	crash();
	ck_assert_ptr_null(fake_host_answer(&host, number));
	ck_assert_uint_eq(state_of(1), STAGE_UNMADE);
	fake_host_settle(&host);
	ck_assert_uint_eq(versions_newest(&model()->versions)->step, 5);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("service_growth");

	tcase_add_checked_fixture(tests, setup, host_end);
	tcase_add_test(tests, a_trainer_that_waits_and_nobody_who_reads_need_two_slots_and_a_stage);
	tcase_add_test(tests, an_update_gets_another_slot_before_a_reader_loses_its_version);
	tcase_add_test(tests, a_slot_that_is_not_needed_is_given_back);
	tcase_add_loop_test(tests, without_room_an_update_waits_for_a_reader_as_ever, 0, 2);
	tcase_add_test(tests, an_unnamed_model_gives_way_to_another_slot);
	tcase_add_test(tests, other_profiles_need_no_more_slots);
	tcase_add_test(tests, a_trainer_that_always_waits_gets_another_stage);
	tcase_add_test(tests, a_rank_that_waits_for_another_one_gets_a_stage_at_once);
	tcase_add_loop_test(tests, without_room_a_trainer_waits_for_the_update, 0, 2);
	tcase_add_loop_test(tests, who_does_not_ask_gets_all_stages_at_once, 0, 2);
	tcase_add_test(tests, the_next_daemon_finds_what_was_there_and_no_more);
	tcase_add_test(tests, what_was_on_its_way_is_asked_for_again);
	return run_suite(suite_of(tests));
}
