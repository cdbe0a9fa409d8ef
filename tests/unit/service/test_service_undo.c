/*
 * The undo of a load (lifecycle/undo.h): whichever call of the disk fails, or is the last before a kill or a power cut,
 * a job that makes no update leaves every run as it was, with its best version and snapshot= files.
 */
#include <errno.h>
#include <stdlib.h>

#include "tests/run_suite.h"
#include "tests/unit/stored_runs.h"
#include "tests/unit/sweep.h"

enum { LOADED_STEP = 2, LOADED_VALUE = 777 };

enum fault { FAULT_POWER_CUT, FAULT_TORN_WRITES, FAULT_KILL, FAULT_IO_ERROR, FAULT_COUNT };

/* The request's answer if it has succeeded, else NULL. A job stops at its first failure. */
static const struct fake_reply *success_of(uint64_t number)
{
	const struct fake_reply *answer = fake_host_answer(&host, number);

	return answer && answer->reply.status == 0 && !disk_is_off(disk) ? answer : NULL;
}

static bool undo_request(enum operation operation)
{
	struct request request = request_of(operation, NAME);

	request_set(&request, client, trainer.client);
	request_set(&request, keep, operation == OP_UNDO_HOLD);
	return success_of(fake_host_ask(&host, trainer.peer + 1000, &request, NULL, 0));
}

static bool join(void)
{
	uint64_t number = fake_trainer_register(&trainer);

	if (!success_of(number))
		return false;
	fake_trainer_registered(&trainer, number);
	number = fake_trainer_attach(&trainer);
	if (success_of(number))
		fake_trainer_attached(&trainer, number);
	return success_of(number);
}

/* Loads a state, of the current run or of an unrelated one, and leaves. Returns whether the daemon has taken it. */
static bool evaluate(bool is_unrelated)
{
	static const uint64_t step = LOADED_STEP;
	const struct fake_push seed = {.step = step, .waits = true, .profile = "ema", .updates = step};
	bool is_loaded;

	fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0,snapshot=2";
	is_loaded = join() && undo_request(OP_UNDO_HOLD);
	trainer.resume = is_unrelated ? "anew" : "must";
	trainer.rewind = is_unrelated ? NULL : "restore";
	trainer.start_step = &step;
	is_loaded = is_loaded && join();
	if (is_loaded)
		fake_trainer_fill(&trainer, 0, LOADED_VALUE);
	is_loaded = is_loaded && success_of(fake_trainer_push_with(&trainer, &seed)) &&
		    success_of(fake_query(&host, OP_CHECKPOINT, NAME));
	fake_host_gone(&host, trainer.peer);
	(void)undo_request(OP_UNDO_RELEASE);
	fake_host_gone(&host, trainer.peer + 1000);
	return is_loaded;
}

static uint64_t choose(void *context, uint64_t bound)
{
	(void)context;
	return sweep_chance(bound);
}

/* Evaluates on a copy of a disk, with a fault at the nth call (0: none), and restarts. Returns how many calls it took.
 */
static uint64_t evaluation_break(const struct disk *before, bool is_unrelated, enum fault fault, uint64_t nth)
{
	uint64_t call_count;

	fake_host_finish(&host);
	disk_destroy(disk);
	disk = disk_copy(before);
	disk_use(disk);
	boot();
	json_decref(answer_of(OP_HISTORY, NAME));
	/* A load that cannot read the newest checkpoint falls back to the one before, whoever has asked for it. */
	(void)fake_host_expect(&host, fake_load(&host, NAME), 0);
	call_count = disk_call_count(disk);
	/* Runs are archived and restored by renaming their only copy, which no order of calls could protect. */
	disk_faults_set(disk, &(struct disk_faults){.keeps_renamed = true});
	if (fault == FAULT_IO_ERROR)
		disk_faults_set(disk, &(struct disk_faults){.countdown = nth, .error = EIO});
	else
		disk_power_set(disk, nth);
	ck_assert(evaluate(is_unrelated) || nth > 0);
	call_count = disk_call_count(disk) - call_count;
	fake_host_finish(&host);
	if (fault == FAULT_KILL || fault == FAULT_IO_ERROR)
		disk_process_ends(disk);
	else
		disk_lose(disk, fault == FAULT_TORN_WRITES ? choose : NULL, NULL);
	disk_faults_set(disk, &(struct disk_faults){.countdown = 0});
	disk_power_set(disk, 0);
	boot();
	return call_count;
}

/* If the loaded copy cannot be deleted, the undo only warns, and leaves it among the archived runs for the user. */
static void copy_remove(void)
{
	json_t *history = answer_of(OP_HISTORY, NAME), *row;
	struct request request = request_of(OP_REMOVE, NAME);
	size_t i;

	json_array_foreach(json_object_get(history, "archived"), i, row)
	{
		if (json_integer_value(json_object_get(row, "step")) != LOADED_STEP)
			continue;
		request_set(&request, run, strtoull(json_string_value(json_object_get(row, "id")), NULL, 16));
		(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0);
	}
	json_decref(history);
}

/* _i: bit 0 chooses the state, and the others the fault. */
START_TEST(no_fault_of_the_disk_lets_an_evaluation_change_a_run)
{
	struct disk *before;
	uint64_t call_count = 0;

	train(NAME, 100);
	train(NAME, 200);
	before = disk_copy(disk);
	(void)sweep_seed();
	for (uint64_t n = 0; n <= call_count; n++) {
		json_t *history;
		uint64_t calls;

		if (n > 0 && !sweep_takes(4 * call_count))
			continue;
		calls = evaluation_break(before, _i % 2, (enum fault)(_i / 2), n);
		call_count = n == 0 ? calls : call_count;
		if (n > 0 && _i / 2 == FAULT_IO_ERROR)
			copy_remove();
		history = answer_of(OP_HISTORY, NAME);
		ck_assert_msg(json_array_size(json_object_get(history, "archived")) == 1 && average_of(NAME) == 204 &&
				      fake_host_answer(&host, fake_load(&host, "run42/net@2"))->reply.status == 0,
			      "call %d of %d", (int)n, (int)call_count);
		json_decref(history);
		runs_check();
	}
	ck_assert_uint_gt(call_count, 100);
	disk_destroy(before);
}
END_TEST

/* A state of the run's last step is loaded into the run itself, whose later checkpoints the undo then deletes. */
START_TEST(an_undo_outlives_a_power_cut_and_keeps_the_scores_of_others)
{
	static const uint64_t step = 4;
	const struct fake_push seed = {.step = step, .waits = true, .profile = "ema", .updates = step};
	struct request request = request_of(OP_SCORE, NAME);
	struct score found;

	train(NAME, 100);
	fake_trainer_init(&trainer, &host, NAME, fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0,snapshot=2";
	ck_assert(join() && undo_request(OP_UNDO_HOLD));
	trainer.resume = "must";
	trainer.rewind = "restore";
	trainer.start_step = &step;
	ck_assert(join());
	fake_trainer_fill(&trainer, 0, LOADED_VALUE);
	ck_assert(success_of(fake_trainer_push_with(&trainer, &seed)));
	request_set(&request, step, 2);
	request_set(&request, score, text_of("loss"));
	request_set(&request, value, 0.25);
	ck_assert(success_of(fake_host_ask(&host, 5000, &request, NULL, 0)));
	ck_assert(success_of(fake_query(&host, OP_CHECKPOINT, NAME)));
	fake_host_gone(&host, trainer.peer);
	ck_assert(undo_request(OP_UNDO_RELEASE));
	fake_host_gone(&host, trainer.peer + 1000);
	fake_host_finish(&host);
	disk_lose(disk, NULL, NULL);
	boot();
	ck_assert_int_eq(average_of(NAME), 104);
	ck_assert(scores_read(model_of(NAME)->facts.scores, 1, &found));
	ck_assert(found.step == 2 && found.value == 0.25);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("undo");

	tcase_add_checked_fixture(tcase, empty_setup, teardown);
	tcase_add_loop_test(tcase, no_fault_of_the_disk_lets_an_evaluation_change_a_run, 0, 2 * FAULT_COUNT);
	tcase_add_test(tcase, an_undo_outlives_a_power_cut_and_keeps_the_scores_of_others);
	return run_suite(suite_of(tcase));
}
