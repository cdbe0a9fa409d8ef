/*
 * Calls of earlier releases (the end of emad.h) give the results that they gave, also when the daemon comes and goes.
 *
 * Runs in one process (NNG aborts in forked children), hence CK_NOFORK.
 */
#include "client/emad.h"
#include "tests/integration/calls.h"
#include "tests/integration/staged_model.h"
#include "tests/run_suite.h"

#include <check.h>
#include <string.h>

static struct harness harness;
static struct emad_client *client;
static struct emad_trainer *trainer;
static struct emad_weights *weights;
static double *wide; /* the weights, with the layout of a stage: wider elements come first */
static float *narrow;

static void train(double value)
{
	staged_model_fill(wide, value);
}

static int push(uint64_t step)
{
	const void *data[] = {narrow, wide};

	return emad_weights_push_begin(trainer, step, weights, data);
}

/* Checks the average, and how many updates it has. */
static void average_is(double value, uint64_t updates)
{
	ck_assert_uint_eq(staged_model_holds(client, trainer, "net", value), updates);
}

static void join(void)
{
	uint8_t *memory;

	OK(emad_client_open(harness.url, TIMEOUT_MS, &client));
	trainer = staged_model_train(client, "net", 0);
	OK(emad_weights_open(trainer, &weights, &memory));
	wide = (void *)memory;
	narrow = (void *)(wide + WIDTH);
}

static void begin(void)
{
	harness_open(&harness, NULL);
	join();
}

static void end(void)
{
	emad_trainer_close(trainer);
	emad_client_close(client);
	/* The weights still belong to the caller. */
	train(1);
	emad_weights_close(weights);
	harness_close(&harness);
}

START_TEST(weights_are_averaged_and_may_change_afterwards)
{
	for (uint64_t step = 1; step < 4; step++) {
		train((double)step);
		OK(push(step));
		OK(emad_fence(trainer, TIMEOUT_MS));
		train(-1);
		average_is((double)step, step - 1);
	}
	/* After emad_weights_keep the weights may change while the daemon reads. */
	train(4);
	OK(push(4));
	OK(emad_weights_keep(weights));
	ck_assert_double_eq(wide[1], 5);
	train(-1);
	average_is(4, 3);
	train(5);
	OK(push(5));
	average_is(5, 4);
}
END_TEST

START_TEST(weights_may_also_lie_elsewhere)
{
	static double others[WIDTH];
	const void *data[] = {narrow, others};

	train(2);
	for (int i = 0; i < WIDTH; i++)
		others[i] = 2 + i;
	memset(wide, 0, sizeof(others));
	OK(emad_weights_push_begin(trainer, 1, weights, data));
	average_is(2, 0);
	OK(emad_push(trainer, 2, data, EMAD_PUSH_WAIT, TIMEOUT_MS, NULL));
	train(3);
	OK(push(3));
	average_is(3, 2);
}
END_TEST

START_TEST(weights_outlive_a_daemon_that_has_lost_its_memory)
{
	train(1);
	OK(push(1));
	average_is(1, 0);
	harness_kill(&harness);
	ck_assert_double_eq(wide[1], 2);
	harness_start(&harness);
	for (uint64_t step = 2; step < 4; step++) {
		train((double)step);
		OK(push(step));
		OK(emad_fence(trainer, TIMEOUT_MS));
		train(-1);
	}
	average_is(3, 2);
}
END_TEST

static int address_of(void *tensor, void **ret_address)
{
	*ret_address = tensor;
	return 0;
}

static int is_dense(void *tensor, bool *ret_is_dense)
{
	*ret_is_dense = tensor != narrow;
	return 0;
}

START_TEST(questions_about_many_objects_are_answered)
{
	void *first = wide, *second = narrow;
	void *tables[] = {&first, &second}, *objects[] = {wide, narrow};

	ck_assert_int_eq(emad_entries_stand(emad_word, tables, tables, objects, 2), 1);
	second = wide;
	ck_assert_int_eq(emad_entries_stand(emad_word, tables, tables, objects, 2), 0);
	ck_assert_int_eq(emad_tensors_stand(address_of, is_dense, objects, objects, 1), 1);
	ck_assert_int_eq(emad_tensors_stand(address_of, is_dense, objects, objects, 2), 0);
}
END_TEST

START_TEST(short_steps_are_left_to_other_calls)
{
	OK(emad_trainer_parallel(trainer, NULL));
	ck_assert_int_eq(emad_step_begin(trainer, 1, weights, NULL, NULL), 0);
	ck_assert_int_eq(emad_step_end(trainer, 0), 0);
	ck_assert(!emad_step_begin_method() && !emad_step_end_method());
	train(1);
	OK(push(1));
	average_is(1, 0);
}
END_TEST

/* Replaces a run of three steps by a new one, whose only snapshot is 9. Returns the id of the first. */
static uint64_t run_replace(void)
{
	uint64_t run;

	for (uint64_t step = 1; step < 4; step++) {
		train((double)step);
		OK(push(step));
		average_is((double)step, step - 1);
	}
	OK(emad_trainer_run(trainer, &run));
	emad_trainer_close(trainer);
	trainer = staged_model_resume(client, "net", 0, EMAD_RESUME_NEVER);
	train(9);
	OK(emad_push(trainer, 1, (const void *[]){narrow, wide}, EMAD_PUSH_WAIT, TIMEOUT_MS, NULL));
	return run;
}

START_TEST(weights_are_recognized_in_the_current_run_and_in_the_archived_one)
{
	static const struct {
		double value;
		enum emad_recognized current, archived;
		uint64_t archived_step;
	} cases[] = {
		{1, EMAD_RECOGNIZED_NO, EMAD_RECOGNIZED_FIRST, 1},  {2, EMAD_RECOGNIZED_NO, EMAD_RECOGNIZED_EARLIER, 2},
		{3, EMAD_RECOGNIZED_NO, EMAD_RECOGNIZED_NEWEST, 3}, {9, EMAD_RECOGNIZED_NEWEST, EMAD_RECOGNIZED_NO, 0},
	};
	struct emad_recognition found;

	(void)run_replace();
	for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
		train(cases[i].value);
		OK(emad_recognize(trainer, (const void *[]){narrow, wide}, TIMEOUT_MS, &found));
		ck_assert(found.recognized == cases[i].current && found.last_step == 1);
		OK(emad_recognize_aside(trainer, TIMEOUT_MS, &found));
		ck_assert_int_eq(found.recognized, cases[i].archived);
		ck_assert(found.step == cases[i].archived_step && found.last_step == 3);
	}
}
END_TEST

/* _i: the fallback is cancelled. The trainer ends while the daemon is dead, to which that is the trainer's death. */
START_TEST(the_fallback_is_restored_if_the_trainer_dies)
{
	const uint64_t run = run_replace();

	ck_assert_int_eq(emad_trainer_fallback(trainer, run + 1, TIMEOUT_MS), EMAD_ENOVERSION);
	OK(emad_trainer_fallback(trainer, run, TIMEOUT_MS));
	if (_i)
		OK(emad_trainer_fallback(trainer, 0, TIMEOUT_MS));
	OK(emad_checkpoint(client, "net", TIMEOUT_MS, NULL));
	harness_kill(&harness);
	emad_trainer_close(trainer);
	harness_start(&harness);
	trainer = staged_model_train(client, "net", 0);
	average_is(_i ? 9 : 3, _i ? 0 : 2);
}
END_TEST

int main(void)
{
	TCase *cases = tcase_create("earlier_calls");

	tcase_add_checked_fixture(cases, begin, end);
	tcase_add_test(cases, weights_are_averaged_and_may_change_afterwards);
	tcase_add_test(cases, weights_may_also_lie_elsewhere);
	tcase_add_test(cases, weights_outlive_a_daemon_that_has_lost_its_memory);
	tcase_add_test(cases, questions_about_many_objects_are_answered);
	tcase_add_test(cases, short_steps_are_left_to_other_calls);
	tcase_add_test(cases, weights_are_recognized_in_the_current_run_and_in_the_archived_one);
	tcase_add_loop_test(cases, the_fallback_is_restored_if_the_trainer_dies, 0, 2);
	return run_suite_as(suite_of(cases), CK_NOFORK);
}
