/*
 * Several ranks that do not do the same: of a step all parts are averaged, or none, and nobody waits in vain.
 */
#include "tests/unit/one_service.h"
#include "tests/run_suite.h"

#include <check.h>
#include <string.h>

static struct fake_trainer trainers[4];
static uint32_t world;

static void setup(void)
{
	fake_host_init(&host);
	fake_host_start(&host);
	host.prompt = true;
	world = 2;
}

static void begin(uint32_t rank, struct manifest *manifest, const char *resume)
{
	struct fake_trainer *trainer = &trainers[rank];

	fake_trainer_init(trainer, &host, "net", manifest);
	trainer->rank = rank;
	trainer->world = world;
	trainer->resume = resume;
	trainer->guards = "loss_max=10";
	trainer->profiles[0] = "ema=constant:decay=0.5";
}

static void join_all(const char *policy)
{
	for (uint32_t r = 0; r < world; r++) {
		begin(r, fake_manifest(r, world), NULL);
		trainers[r].policy = policy;
	}
	for (uint32_t r = 0; r < world; r++)
		fake_trainer_join(&trainers[r]);
}

static uint64_t push(uint32_t rank, uint64_t step, uint32_t stage, double loss)
{
	const struct fake_push push = { .step = step, .stage = stage, .loss = &loss };

	fake_trainer_fill(&trainers[rank], stage, (float)step);
	return fake_trainer_push_with(&trainers[rank], &push);
}

static uint64_t newest_step(void)
{
	return fake_host_expect(&host, fake_view(&host, 50, "net", NULL, 0, 0), 0)->reply.step;
}

START_TEST(a_loss_refuses_the_step_of_all_ranks)
{
	uint32_t first = (uint32_t)_i, second = 1 - first;
	double losses[2] = { 9, 9 };

	join_all(NULL);
	losses[first] = 11;
	for (uint32_t r = 0; r < 2; r++)
		push(r, 1, 0, losses[r]);
	for (uint32_t r = 0; r < 2; r++) {
		const struct fake_reply *answer = fake_host_expect(&host, fake_trainer_flush(&trainers[r], 1000), 0);

		ck_assert_uint_eq(answer->reply.refused, 1);
		ck_assert_ptr_nonnull(strstr(answer->refusal, "loss"));
	}
	push(first, 2, 0, 9);
	push(second, 2, 0, 9);
	ck_assert_uint_eq(newest_step(), 2);
}
END_TEST

START_TEST(a_rank_that_has_gone_holds_up_nobody)
{
	const struct fake_reply *answer;

	join_all(NULL);
	push(0, 1, 0, 1);
	push(1, 1, 0, 1);
	service_peer_gone(host.service, &host.now, trainers[1].peer);
	for (uint64_t step = 2; step < 10; step++) {
		answer = fake_host_expect(&host, fake_trainer_reserve(&trainers[0], 1000), 0);
		push(0, step, (uint32_t)answer->reply.stage, 1);
	}
	answer = fake_host_expect(&host, fake_trainer_flush(&trainers[0], 1000), 0);
	ck_assert_uint_eq(answer->reply.refused, 8);
	ck_assert_str_eq(answer->refusal, "step 9 was dropped: rank 1 exited without sending its weights for that "
	                                  "step");
	ck_assert_uint_eq(newest_step(), 1);
}
END_TEST

START_TEST(a_rank_that_had_no_stages_yet_when_the_daemon_died_is_waited_for)
{
	uint64_t number;

	for (uint32_t r = 0; r < world; r++) {
		begin(r, fake_manifest(r, world), NULL);
		fake_trainer_registered(&trainers[r], fake_trainer_register(&trainers[r]));
	}
	fake_trainer_attached(&trainers[0], fake_trainer_attach(&trainers[0]));
	ck_assert_int_eq(fake_host_crash(&host), 0);
	fake_trainer_attached(&trainers[0], fake_trainer_attach(&trainers[0]));
	push(0, 1, 0, 1);
	push(0, 2, 1, 1);
	number = fake_trainer_reserve(&trainers[0], 5000);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	fake_trainer_join(&trainers[1]);
	push(1, 1, 0, 1);
	fake_host_expect(&host, number, 0);
	ck_assert_uint_eq(newest_step(), 1);
}
END_TEST

START_TEST(a_late_rank_is_named_and_waited_for_once)
{
	uint64_t number;

	join_all(NULL);
	push(0, 1, 0, 1);
	push(0, 2, 1, 1);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, fake_query(&host, OP_SHOW, "net"), 0)->body,
	                             "\"waits_for\":\"rank 1 to push step 1\""));
	number = fake_trainer_reserve(&trainers[0], 5000);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	fake_host_wait(&host, 5000);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, number, STATUS_EBUSY)->error,
	                             "rank 1 of 'net' is late: it has not sent its weights for step 1. EMA updates "
	                             "are dropped"));
	number = fake_trainer_reserve(&trainers[0], 5000);
	push(0, 3, (uint32_t)fake_host_expect(&host, number, 0)->reply.stage, 1);
	/* It is back, and waited for again. */
	push(1, 3, 0, 1);
	ck_assert_uint_eq(newest_step(), 3);
	push(0, 4, 0, 1);
	push(0, 5, 1, 1);
	number = fake_trainer_reserve(&trainers[0], 5000);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	push(1, 4, 0, 1);
	fake_host_expect(&host, number, 0);
	/* Nor is another step named than that which it lacks. */
	push(1, 7, 0, 1);
	push(1, 8, 1, 1);
	number = fake_trainer_reserve(&trainers[1], 5000);
	fake_host_wait(&host, 5000);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, number, STATUS_EBUSY)->error,
	                             "rank 0 of 'net' is late: it has not sent its weights for step 7. EMA updates "
	                             "are dropped"));
}
END_TEST

/* Each at its own speed, as far as 20 steps apart, while the daemon is slow. */
START_TEST(ranks_that_coalesce_keep_the_same_steps)
{
	uint64_t steps[2] = { 0, 0 }, seed = 1, version;

	join_all("coalesce");
	host.prompt = false;
	while (steps[0] < 300 || steps[1] < 300) {
		uint32_t rank;
		uint64_t number;

		seed = seed * 6364136223846793005U + 1442695040888963407U;
		rank = (uint32_t)(seed >> 40) & 1;
		if (steps[rank] == 300 || steps[rank] > steps[1 - rank] + 20)
			rank = 1 - rank;
		number = fake_trainer_reserve(&trainers[rank], 1000);
		if (!fake_host_answer(&host, number))
			fake_host_apply(&host);
		push(rank, ++steps[rank], (uint32_t)fake_host_expect(&host, number, 0)->reply.stage, 1);
		if (steps[rank] % 3 == 0)
			fake_host_settle(&host);
	}
	fake_host_settle(&host);
	ck_assert_uint_eq(newest_step(), 300);
	version = fake_host_expect(&host, fake_view(&host, 50, "net", NULL, 0, 0), 0)->reply.version;
	ck_assert_msg(version > 40, "%lu versions of 300 steps", (unsigned long)version);
}
END_TEST

/* The rows of rank 0 are those of rank 1 from now on, and the other way round. */
START_TEST(other_parts_for_as_many_ranks_go_on)
{
	uint64_t number;

	join_all(NULL);
	for (uint32_t r = 0; r < 2; r++)
		push(r, 1, 0, 1);
	for (uint32_t r = 0; r < 2; r++)
		service_peer_gone(host.service, &host.now, trainers[r].peer);
	begin(0, fake_manifest(1, 2), NULL);
	number = fake_trainer_register(&trainers[0]);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, number, STATUS_EMANIFEST)->error, "resume=adapt"));
	for (uint32_t r = 0; r < 2; r++) {
		begin(r, fake_manifest(1 - r, 2), "adapt");
		fake_trainer_join(&trainers[r]);
	}
	for (uint32_t r = 0; r < 2; r++)
		push(r, 2, 0, 1);
	ck_assert_uint_eq(newest_step(), 2);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1.5F);
}
END_TEST

/* Ranks 1 and 2 change places. Whichever order they come back in, some fit beside what the others had before. */
START_TEST(other_parts_go_on_where_some_fit_beside_the_former_ones)
{
	static const uint32_t orders[][4] = { { 3, 2, 1, 0 }, { 0, 1, 3, 2 }, { 3, 0, 2, 1 }, { 1, 0, 3, 2 }, { 0, 3, 1, 2 } };
	static const uint32_t parts[] = { 0, 2, 1, 3 };

	world = 4;
	join_all(NULL);
	for (uint32_t r = 0; r < world; r++)
		push(r, 1, 0, 1);
	for (uint32_t r = 0; r < world; r++)
		fake_host_gone(&host, trainers[r].peer);
	for (uint32_t i = 0; i < world; i++) {
		uint32_t r = orders[_i][i];

		begin(r, fake_manifest(parts[r], world), "adapt");
		fake_trainer_join(&trainers[r]);
	}
	for (uint32_t r = 0; r < world; r++)
		push(r, 2, 0, 1);
	ck_assert_uint_eq(newest_step(), 2);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1.5F);
}
END_TEST

/* Both have died; the one that is back first does not get to the step of the other one's last snapshot. */
START_TEST(weights_of_two_starts_make_no_average)
{
	join_all(NULL);
	for (uint32_t r = 0; r < 2; r++)
		push(r, 1, 0, 1);
	push(0, 2, 0, 1);
	for (uint32_t r = 0; r < 2; r++)
		fake_host_gone(&host, trainers[r].peer);
	for (uint32_t r = 2; r-- > 0;) {
		begin(r, fake_manifest(r, 2), NULL);
		fake_trainer_join(&trainers[r]);
		fake_trainer_fill(&trainers[r], 0, 5);
		fake_trainer_push(&trainers[r], 2, 0, false);
		ck_assert_uint_eq(newest_step(), r == 1 ? 1 : 2);
	}
	ck_assert_float_eq(fake_average(&host, "net", NULL), 3);
}
END_TEST

START_TEST(what_all_ranks_had_pushed_is_averaged_before_they_start_anew)
{
	uint64_t numbers[2];

	join_all(NULL);
	host.prompt = false;
	for (uint32_t step = 1; step <= 2; step++)
		for (uint32_t r = 0; r < 2; r++)
			push(r, step, step - 1, 1);
	for (uint32_t r = 0; r < 2; r++)
		fake_host_gone(&host, trainers[r].peer);
	for (uint32_t r = 0; r < 2; r++) {
		begin(r, fake_manifest(r, 2), NULL);
		numbers[r] = fake_trainer_register(&trainers[r]);
		ck_assert_ptr_null(fake_host_answer(&host, numbers[r]));
	}
	fake_host_settle(&host);
	for (uint32_t r = 0; r < 2; r++)
		ck_assert_uint_eq(fake_host_expect(&host, numbers[r], 0)->reply.last_step, 2);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1.5F);
}
END_TEST

START_TEST(parts_of_one_start_must_fit)
{
	for (uint32_t r = 0; r < 2; r++)
		begin(r, fake_manifest(0, 2), "adapt");
	fake_trainer_join(&trainers[0]);
	fake_host_expect(&host, fake_trainer_register(&trainers[1]), STATUS_EMANIFEST);
}
END_TEST

int main(void)
{
	TCase *ranks = tcase_create("ranks");

	tcase_add_checked_fixture(ranks, setup, host_end);
	tcase_add_loop_test(ranks, a_loss_refuses_the_step_of_all_ranks, 0, 2);
	tcase_add_test(ranks, a_rank_that_has_gone_holds_up_nobody);
	tcase_add_test(ranks, a_rank_that_had_no_stages_yet_when_the_daemon_died_is_waited_for);
	tcase_add_test(ranks, a_late_rank_is_named_and_waited_for_once);
	tcase_add_test(ranks, ranks_that_coalesce_keep_the_same_steps);
	tcase_add_test(ranks, other_parts_for_as_many_ranks_go_on);
	tcase_add_loop_test(ranks, other_parts_go_on_where_some_fit_beside_the_former_ones, 0, 5);
	tcase_add_test(ranks, weights_of_two_starts_make_no_average);
	tcase_add_test(ranks, what_all_ranks_had_pushed_is_averaged_before_they_start_anew);
	tcase_add_test(ranks, parts_of_one_start_must_fit);
	return run_suite_as(suite_of(ranks), CK_FORK); /* what a test changes stays in its process */
}
