/*
 * Votes: a version is published when all voters agree to its step, or not at all.
 */
#include "daemon/core/catalog/catalog.h"
#include "tests/unit/one_service.h"
#include "tests/run_suite.h"

#include <check.h>
#include <string.h>

#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

enum { BALLOT = 77, VOTERS = 2, OTHERS = 900 /* the peer of those who vote */ };

static struct fake_trainer trainer;

/* Of a model that two nodes average together. */
static const char NODES[] = "{\"emad.nodes\":{\"id\":\"a\",\"node\":0,\"nodes\":2}}";

/* The trainer's registration is voted on, as it says after each. */
static void begin_ballot(uint64_t ballot, uint32_t voters)
{
	struct request request = { .operation = OP_VOTERS };

	request_set(&request, model, text_of("net"));
	request_set(&request, rank, trainer.rank);
	request_set(&request, epoch, trainer.epoch);
	request_set(&request, client, trainer.client);
	request_set(&request, voters, voters);
	request_set(&request, ballot, ballot);
	fake_host_expect(&host, fake_host_ask(&host, trainer.peer + 1000, &request, NULL, 0), 0);
}

static void setup(void)
{
	fake_host_init(&host);
	fake_host_start(&host);
	host.prompt = true;
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	fake_trainer_join(&trainer);
	begin_ballot(BALLOT, VOTERS);
}

static uint64_t verdict(uint64_t step)
{
	struct request request = { .operation = OP_VERDICT };

	request_set(&request, model, text_of("net"));
	request_set(&request, ballot, BALLOT);
	request_set(&request, rank, 0);
	request_set(&request, step, step);
	return fake_host_ask(&host, OTHERS, &request, NULL, 0);
}

/* refusal: NULL where the voter agrees. instance 0: for any daemon. */
static uint64_t vote(uint32_t voter, uint64_t step, const char *refusal, uint64_t instance)
{
	struct request request = { .operation = OP_VOTE };

	request_set(&request, model, text_of("net"));
	request_set(&request, ballot, BALLOT);
	request_set(&request, voter, voter);
	request_set(&request, step, step);
	request_set(&request, wait, true);
	if (refusal)
		request_set(&request, refusal, text_of(refusal));
	if (instance)
		request_set(&request, instance, instance);
	return fake_host_ask(&host, OTHERS, &request, NULL, 0);
}

static void push(uint64_t step, uint32_t stage)
{
	fake_trainer_fill(&trainer, stage, (float)step);
	fake_host_expect(&host, fake_trainer_push(&trainer, step, stage, false), 0);
}

/* 0: there is no version. */
static uint64_t newest_step(void)
{
	const struct fake_reply *view = fake_host_answer(&host, fake_view(&host, 50, "net", NULL, 0, 0));

	return view->reply.status == 0 ? view->reply.step : 0;
}

static void agree(uint64_t step)
{
	for (uint32_t v = 0; v < VOTERS; v++)
		vote(v, step, NULL, 0);
}

START_TEST(a_step_is_published_when_all_agree)
{
	uint64_t asked = verdict(1), first, flush;

	ck_assert_ptr_null(fake_host_answer(&host, asked));
	push(1, 0);
	ck_assert_str_eq(fake_host_expect(&host, asked, 0)->outcome, "read");
	flush = fake_trainer_flush(&trainer, 60000);
	first = vote(1, 1, NULL, 0);
	ck_assert_ptr_null(fake_host_answer(&host, first));
	ck_assert_ptr_null(fake_host_answer(&host, flush));
	ck_assert_uint_eq(newest_step(), 0);
	fake_host_expect(&host, vote(0, 1, NULL, 0), 0);
	fake_host_expect(&host, first, 0);
	ck_assert_uint_eq(fake_host_expect(&host, flush, 0)->reply.last_step, 1);
	ck_assert_uint_eq(newest_step(), 1);
	ck_assert_str_eq(fake_host_expect(&host, verdict(1), 0)->outcome, "started");
}
END_TEST

/* Whoever votes himself waits for the daemon alone. */
START_TEST(a_push_in_the_ballot_is_answered_when_it_is_read)
{
	struct fake_push mine = { .step = 1, .waits = true, .ballot = BALLOT };
	const struct fake_reply *read;
	uint64_t other;

	fake_trainer_fill(&trainer, 0, 1.0F);
	read = fake_host_expect(&host, fake_trainer_push_with(&trainer, &mine), 0);
	ck_assert_str_eq(read->outcome, "read");
	ck_assert_uint_eq(read->reply.instance, fake_host_expect(&host, verdict(1), 0)->reply.instance);
	agree(1);
	other = fake_trainer_push(&trainer, 2, 0, true);
	ck_assert_ptr_null(fake_host_answer(&host, other));
	agree(2);
	ck_assert_str_eq(fake_host_expect(&host, other, 0)->outcome, "applied");
	mine = (struct fake_push){ .step = 3, .waits = true, .ballot = BALLOT + 1 };
	fake_host_expect(&host, fake_trainer_push_with(&trainer, &mine), STATUS_EARGUMENT);
	ck_assert_uint_eq(newest_step(), 2);
}
END_TEST

START_TEST(one_refusal_drops_the_step)
{
	const struct fake_reply *answer;

	push(1, 0);
	agree(1);
	push(2, 0);
	vote(0, 2, NULL, 0);
	fake_host_expect(&host, vote(1, 2, "node 1 refused it: NaN", 0), 0);
	ck_assert_uint_eq(newest_step(), 1);
	answer = fake_host_expect(&host, fake_trainer_flush(&trainer, 0), 0);
	ck_assert_uint_eq(answer->reply.refused, 1);
	ck_assert_str_eq(answer->refusal, "step 2 was dropped: node 1 refused it: NaN");
	ck_assert_str_eq(fake_host_expect(&host, verdict(2), 0)->outcome, "incomplete");
	/* As after any gap, the next one stands for it. */
	push(3, 1);
	agree(3);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 2.5F);
}
END_TEST

/* Whoever needs no other vote is a step ahead. */
START_TEST(a_step_gives_way_where_a_voter_has_left_it_out)
{
	const struct fake_reply *answer;

	push(1, 0);
	agree(1);
	push(2, 0);
	fake_host_expect(&host, vote(1, 2, "", 0), 0);
	answer = fake_host_expect(&host, fake_trainer_flush(&trainer, 0), 0);
	ck_assert_uint_eq(answer->reply.refused, 0);
	ck_assert_uint_eq(answer->reply.coalesced, 1);
	ck_assert_str_eq(fake_host_expect(&host, verdict(2), 0)->outcome, "coalesced");
	push(3, 1);
	agree(3);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 2.5F);
}
END_TEST

START_TEST(votes_may_come_before_the_snapshot)
{
	vote(0, 1, NULL, 0);
	vote(0, 2, NULL, 0);
	push(1, 0);
	ck_assert_uint_eq(newest_step(), 0);
	vote(1, 1, NULL, 0);
	push(2, 1);
	ck_assert_uint_eq(newest_step(), 1);
	vote(1, 2, NULL, 0);
	ck_assert_uint_eq(newest_step(), 2);
}
END_TEST

START_TEST(a_voter_who_is_missing_is_named)
{
	uint64_t flush, reserve;

	push(1, 0);
	push(2, 1);
	vote(0, 1, NULL, 0);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, fake_query(&host, OP_SHOW, "net"), 0)->body,
	                             "\"waits_for\":\"voter 1 to confirm step 1\""));
	flush = fake_trainer_flush(&trainer, 1000);
	reserve = fake_trainer_reserve(&trainer, 1000);
	fake_host_wait(&host, 1000);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, flush, STATUS_ETIMEOUT)->error,
	                             "step 1 of 'net' is still waiting for voter 1"));
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, reserve, STATUS_EBUSY)->error,
	                             "step 1 (waiting for voter 1 to confirm it"));
}
END_TEST

static uint64_t vote_without(uint64_t step, const char *tensor)
{
	struct request request = { .operation = OP_VOTE };

	request_set(&request, model, text_of("net"));
	request_set(&request, ballot, BALLOT);
	request_set(&request, voter, 1);
	request_set(&request, step, step);
	return fake_host_ask(&host, OTHERS, &request, (const uint8_t *)tensor, strlen(tensor) + 1);
}

START_TEST(a_tensor_that_a_voter_leaves_out_keeps_its_average)
{
	push(1, 0);
	agree(1);
	for (uint32_t step = 2; step <= 3; step++) {
		push(step, 0);
		vote(0, step, NULL, 0);
		fake_host_expect(&host, vote_without(step, "v"), STATUS_EMANIFEST);
		if (step == 2)
			fake_host_expect(&host, vote_without(step, "w"), 0);
		else
			vote(1, step, NULL, 0);
		ck_assert_uint_eq(newest_step(), step);
		ck_assert_float_eq(fake_average(&host, "net", NULL), step == 2 ? 1 : 2);
		ck_assert_int_eq(strstr(host.event, "tensor 'w' was skipped") != NULL, true);
	}
}
END_TEST

/* The nodes of a training have one each, in its first process there. */
START_TEST(a_single_voter_is_the_process_of_rank_0)
{
	uint64_t flush;

	begin_ballot(BALLOT + 1, 1);
	push(1, 0);
	flush = fake_trainer_flush(&trainer, 1000);
	fake_host_wait(&host, 1000);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, flush, STATUS_ETIMEOUT)->error, "still waiting for rank 0 (pid "));
	fake_host_gone(&host, trainer.peer);
	ck_assert_ptr_nonnull(strstr(host.event, "the job exited before rank 0 (pid "));
}
END_TEST

START_TEST(without_trainers_nobody_waits_for_votes)
{
	push(1, 0);
	agree(1);
	push(2, 0);
	vote(0, 2, NULL, 0);
	fake_host_gone(&host, trainer.peer);
	ck_assert_ptr_nonnull(strstr(host.event, "step 2 was dropped: the job exited before voter 1"));
	ck_assert_uint_eq(newest_step(), 1);
}
END_TEST

/* The next daemon reads the snapshot again, which may be another one by then: what was voted before does not count. */
START_TEST(a_model_that_is_removed_waits_for_no_votes)
{
	push(1, 0);
	fake_host_expect(&host, verdict(1), 0);
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "net"), 0);
	ck_assert_uint_eq(host.segment_count, 0);
	ck_assert(service_idle(host.service));
}
END_TEST

START_TEST(votes_end_with_the_daemon)
{
	uint64_t instance;

	push(1, 0);
	instance = fake_host_expect(&host, verdict(1), 0)->reply.instance;
	vote(0, 1, NULL, instance);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	fake_host_settle(&host);
	ck_assert_uint_eq(newest_step(), 0);
	ck_assert_str_eq(fake_host_expect(&host, verdict(1), 0)->outcome, "read");
	fake_host_expect(&host, vote(0, 1, NULL, instance), STATUS_EREVOKED);
	vote(1, 1, NULL, 0);
	ck_assert_uint_eq(newest_step(), 0);
	vote(0, 1, NULL, fake_host_expect(&host, verdict(1), 0)->reply.instance);
	ck_assert_uint_eq(newest_step(), 1);
}
END_TEST

/* A daemon that ends waits for votes for a moment. The next one has what is left, in its order. */
START_TEST(the_end_leaves_steps_without_votes)
{
	push(1, 0);
	push(2, 1);
	service_stop(host.service, &host.now);
	ck_assert(!service_idle(host.service));
	fake_host_wait(&host, 2000);
	ck_assert(service_idle(host.service));
	ck_assert_int_eq(fake_host_crash(&host), 0);
	fake_host_settle(&host);
	agree(1);
	ck_assert_uint_eq(newest_step(), 1);
	agree(2);
	ck_assert_uint_eq(newest_step(), 2);
}
END_TEST

START_TEST(votes_in_time_are_counted_at_the_end)
{
	push(1, 0);
	service_stop(host.service, &host.now);
	agree(1);
	ck_assert_uint_eq(newest_step(), 1);
	ck_assert(service_idle(host.service));
}
END_TEST

START_TEST(a_registration_ends_the_ballot)
{
	push(1, 0);
	agree(1);
	fake_host_gone(&host, trainer.peer);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	fake_trainer_join(&trainer);
	fake_host_expect(&host, vote(0, 2, NULL, 0), STATUS_EFENCED);
	push(2, 0);
	ck_assert_uint_eq(newest_step(), 2);
	begin_ballot(BALLOT + 1, VOTERS);
	fake_host_expect(&host, verdict(2), STATUS_EFENCED);
}
END_TEST

/* Whatever versions the nodes count: from such a step on all of them can go on. */
START_TEST(checkpoints_are_due_at_the_same_steps_on_all_nodes)
{
	static const struct { uint64_t step; bool is_due; } STEPS[] = {
		{ 3, false }, { 4, true }, { 5, false }, { 6, false }, { 7, false }, { 9, true }, { 10, false }, { 12, true },
	};

	host_end();
	fake_host_init(&host);
	host.state_dir = "/state";
	host.holds_files = host.prompt = true;
	host.settings.checkpoint_updates = 4;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	fake_trainer_join(&trainer);
	begin_ballot(BALLOT, VOTERS);
	for (size_t i = 0; i < sizeof STEPS / sizeof STEPS[0]; i++) {
		push(STEPS[i].step, 0);
		agree(STEPS[i].step);
		ck_assert_uint_eq(fake_host_expect(&host, fake_trainer_flush(&trainer, 0), 0)->reply.last_step, STEPS[i].step);
		ck_assert_uint_eq(host.file_count, STEPS[i].is_due);
		if (STEPS[i].is_due) {
			ck_assert_uint_eq(host.files[0]->save.name.step, STEPS[i].step);
			fake_host_write(&host);
		}
	}
}
END_TEST

/*
 * The clock chooses such steps, too, whenever a daemon begins. In this test a second passes with each step, and three with the writing
 * of a checkpoint, so that every multiple of 32 is due.
 */
START_TEST(the_clock_chooses_the_same_steps_on_all_nodes)
{
	uint64_t written_step = 0;

	host_end();
	fake_host_init(&host);
	host.state_dir = "/state";
	host.holds_files = host.prompt = true;
	host.settings.checkpoint_interval_ms = 60 * 1000;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.attributes = NODES;
	fake_trainer_join(&trainer);
	begin_ballot(BALLOT, VOTERS);
	for (uint64_t step = (uint64_t)_i; step < 200; step++) {
		fake_host_pass(&host, 1000);
		push(step, 0);
		agree(step);
		fake_host_expect(&host, fake_trainer_flush(&trainer, 0), 0);
		if (host.file_count > 0 && host.files[0]->save.name.step + 3 == step) {
			if (written_step == 0)
				ck_assert_uint_lt(host.files[0]->save.name.step, (uint64_t)_i + 64);
			else
				ck_assert_uint_eq(host.files[0]->save.name.step, written_step + 32);
			written_step = host.files[0]->save.name.step;
			fake_host_write(&host);
		}
	}
	ck_assert_uint_eq(written_step, 192);
	/* The newest step is written, too, if no other comes for an interval. */
	fake_host_wait(&host, 60 * 1000);
	ck_assert_uint_eq(host.file_count, 1);
	ck_assert_uint_eq(host.files[0]->save.name.step, 199);
}
END_TEST

/* The steps of the versions that are there, as bits. */
static uint64_t steps_kept(void)
{
	const struct versions *versions = &service_find(host.service, "net", 3)->versions;
	uint64_t steps = 0;

	for (uint32_t i = 0; i < versions->slot_count; i++)
		if (versions->slots[i]->version != 0)
			steps |= UINT64_C(1) << versions->slots[i]->step;
	return steps;
}

/* Another node may not have published the newest step yet, and end: then this one goes back to the step before. */
START_TEST(the_version_before_the_newest_stays_until_the_next_is_published)
{
	static const struct { uint64_t slot_count; bool grows, has_room, stays; } CASES[] = {
		{ 2, false, true, true }, { 3, false, true, true }, { 2, true, true, true }, { 3, true, true, true },
		{ 3, true, false, false },
	};

	host_end();
	fake_host_init(&host);
	host.prompt = true;
	host.settings.slot_count = CASES[_i].slot_count;
	host.settings.grows = CASES[_i].grows;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.attributes = NODES;
	trainer.reserves = true;
	fake_trainer_join(&trainer);
	begin_ballot(BALLOT, VOTERS);
	if (!CASES[_i].has_room)
		host.memory_status = STATUS_EMEMORY;
	for (uint64_t step = 1; step < 12; step++) {
		push(step, 0);
		/* It is averaged, and not decided. */
		ck_assert_str_eq(fake_host_expect(&host, verdict(step), 0)->outcome, "read");
		if (step > 2)
			ck_assert_int_eq((steps_kept() & UINT64_C(3) << (step - 2)) == UINT64_C(3) << (step - 2), CASES[_i].stays);
		if (step == 3 && !CASES[_i].stays)
			ck_assert_ptr_nonnull(strstr(host.event, "the nodes may have no common step"));
		ck_assert_uint_eq(newest_step(), step - 1);
		agree(step);
		fake_host_gone(&host, 50); /* who has read it */
	}
	ck_assert_uint_eq(host.complaint_count, !CASES[_i].stays);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("votes");

	tcase_add_checked_fixture(tcase, setup, host_end);
	tcase_add_test(tcase, a_step_is_published_when_all_agree);
	tcase_add_test(tcase, a_push_in_the_ballot_is_answered_when_it_is_read);
	tcase_add_test(tcase, one_refusal_drops_the_step);
	tcase_add_test(tcase, a_step_gives_way_where_a_voter_has_left_it_out);
	tcase_add_test(tcase, votes_may_come_before_the_snapshot);
	tcase_add_test(tcase, a_voter_who_is_missing_is_named);
	tcase_add_test(tcase, a_single_voter_is_the_process_of_rank_0);
	tcase_add_test(tcase, a_tensor_that_a_voter_leaves_out_keeps_its_average);
	tcase_add_test(tcase, without_trainers_nobody_waits_for_votes);
	tcase_add_test(tcase, a_model_that_is_removed_waits_for_no_votes);
	tcase_add_test(tcase, votes_end_with_the_daemon);
	tcase_add_test(tcase, the_end_leaves_steps_without_votes);
	tcase_add_test(tcase, votes_in_time_are_counted_at_the_end);
	tcase_add_test(tcase, a_registration_ends_the_ballot);
	tcase_add_test(tcase, checkpoints_are_due_at_the_same_steps_on_all_nodes);
	tcase_add_loop_test(tcase, the_clock_chooses_the_same_steps_on_all_nodes, 1, 50);
	tcase_add_loop_test(tcase, the_version_before_the_newest_stays_until_the_next_is_published, 0, 5);
	return run_suite(suite_of(tcase));
}
