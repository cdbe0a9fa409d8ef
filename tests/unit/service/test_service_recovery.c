/*
 * Checkpoints and the way back from them through the whole service, on a disk in memory: bits are turned, files are cut
 * off, every allocation fails. What is damaged is set aside and the one before is served; what is not, never.
 * (test_generation_faults.c turns every bit, without the service.)
 */
#include "daemon/core/catalog/catalog.h"
#include "tests/unit/failing_heap.h"
#include "tests/unit/one_service.h"
#include "tests/unit/sweep.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "tests/run_suite.h"
#include "tests/unit/disk_generations.h"
#include "tests/unit/disk_model.h"

enum { OLDER = 3, NEWEST = 5 }; /* steps on disk */

static const char DIRECTORY[] = "/state/checkpoints/run42%net";
static const char NEWEST_NAME[] = "00000000000000000005-00000000000000000005";

static struct fake_trainer trainer;
static struct disk *disk;
static float averages[NEWEST + 2]; /* by step */

static void push(uint64_t step)
{
	fake_trainer_fill(&trainer, 0, (float)(step * step));
	(void)fake_host_expect(&host, fake_trainer_push(&trainer, step, 0, true), 0);
}

static void checkpoint(void)
{
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "run42/net"), 0);
}

/* A model with two generations on disk. */
static void setup(void)
{
	disk = disk_create();
	disk_use(disk);
	fake_host_init(&host);
	host.state_dir = "/state";
	host.file_do = disk_job_run;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "run42/net", fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	fake_trainer_join(&trainer);
	for (uint64_t step = 1; step <= NEWEST; step++) {
		push(step);
		averages[step] = fake_average(&host, "run42/net", "ema");
		if (step == OLDER || step == NEWEST)
			checkpoint();
	}
}

static void teardown(void)
{
	fake_host_finish(&host);
	disk_destroy(disk);
}

/* Starts another daemon on what is on disk. False: it had no memory to begin. */
static bool restart(void)
{
	int error;

	fake_host_restart(&host);
	error = service_recover_checkpoints(host.service, &host.now);
	ck_assert_int_eq(error, error ? -ENOMEM : 0);
	fake_host_settle(&host);
	ck_assert(!service_recovering(host.service));
	return error == 0;
}

/* The step that the daemon serves; 0: it has no model. Asserts that the last element is that of the step's average. */
static uint64_t step_served(void)
{
	const struct fake_reply *answer = fake_host_answer(&host, fake_view(&host, 7, "run42/net", "ema", 0, 0));
	const uint8_t *image_end;
	uint64_t step;
	float last;

	if (answer->reply.status == STATUS_ENOMODEL)
		return 0;
	ck_assert_int_eq(answer->reply.status, 0);
	step = answer->reply.step;
	ck_assert_uint_le(step, NEWEST + 1);
	image_end = fake_host_map(&host, answer->fd) + answer->reply.region_offset + answer->reply.region_bytes;
	memcpy(&last, image_end - sizeof last, sizeof last);
	ck_assert(last == averages[step]);
	fake_host_gone(&host, 7);
	return step;
}

/* The step that the daemon serves. Asserts that every element is that of the step's average. */
static uint64_t served(void)
{
	uint64_t step = step_served();

	ck_assert(step == 0 || fake_average(&host, "run42/net", "ema") == averages[step]);
	return step;
}

static bool is_aside(void)
{
	char aside[64];

	snprintf(aside, sizeof aside, "%s.bad-", NEWEST_NAME);
	return disk_has(disk, DIRECTORY, aside);
}

static void path_of(const char *file, char ret_path[160])
{
	snprintf(ret_path, 160, "%s/%s/%s", DIRECTORY, NEWEST_NAME, file);
}

/* ---- damage ------------------------------------------------------------------------------------------------------ */

/* Recovers once from a damaged copy of the disk, and destroys it. */
static void damaged_check(struct disk *damaged, const char *file, const char *what, uint64_t at)
{
	struct disk *pristine = disk;
	uint64_t step;

	disk = damaged;
	disk_use(disk);
	ck_assert(restart());
	step = at % 64 == 0 ? served() : step_served();
	ck_assert_msg(step == OLDER, "%s: %s %lu: step %lu is served", file, what, (unsigned long)at,
	              (unsigned long)step);
	ck_assert_msg(is_aside() && !disk_has(disk, DIRECTORY, "00000000000000000003-00000000000000000003.bad-"),
	              "%s: %s %lu: it is not aside", file, what, (unsigned long)at);
	ck_assert_uint_eq(counters()->checkpoints_bad, 1);
	ck_assert_uint_eq(counters()->models_recovered, 1);
	disk_destroy(disk);
	disk = pristine;
	disk_use(disk);
}

static const char *const files[] = { "ema.safetensors", "manifest.json" };

/* A file has 100 KB of room for more metadata, all of it spaces. A sample of those is enough. */
static bool is_room(const uint8_t *bytes, uint64_t at)
{
	return at > 0 && bytes[at - 1] == ' ' && bytes[at] == ' ';
}

/* Which bytes of a file are tried. To be freed. */
static bool *places_choose(const uint8_t *bytes, uint64_t count)
{
	bool *chosen = calloc(count, sizeof *chosen);
	uint64_t full_count = 0;

	ck_assert_ptr_nonnull(chosen);
	for (uint64_t at = 0; at < count; at++)
		full_count += !is_room(bytes, at);
	ck_assert_uint_gt(full_count, 300);
	for (uint64_t at = 0; at < count; at++)
		chosen[at] = is_room(bytes, at) ? sweep_chance(count) < SWEEP_SAMPLED : sweep_takes(full_count);
	return chosen;
}

START_TEST(a_bit_that_is_turned_is_found_and_the_generation_before_is_served)
{
	char path[160];
	const uint8_t *file;
	uint64_t bytes;
	bool *chosen;

	path_of(files[_i], path);
	file = disk_file(disk, path, &bytes);
	chosen = places_choose(file, bytes);
	for (uint64_t bit = 0; bit < 8 * bytes; bit++) {
		struct disk *damaged;

		/* A sample has about one bit of each chosen byte. */
		if (!chosen[bit / 8] || (!sweep_is_whole() && sweep_chance(8) != 0))
			continue;
		damaged = disk_copy(disk);
		disk_file(damaged, path, &bytes)[bit / 8] ^= (uint8_t)(1 << bit % 8);
		damaged_check(damaged, files[_i], "bit", bit);
	}
	free(chosen);
	/* The disk itself is whole: the bits were turned in copies. */
	ck_assert(restart());
	ck_assert_uint_eq(served(), NEWEST);
}
END_TEST

START_TEST(a_file_that_is_cut_off_is_found_and_the_generation_before_is_served)
{
	char path[160];
	const uint8_t *file;
	uint64_t bytes;
	bool *chosen;

	path_of(files[_i], path);
	file = disk_file(disk, path, &bytes);
	chosen = places_choose(file, bytes);
	for (uint64_t left = 0; left < bytes; left++) {
		struct disk *damaged;

		if (!chosen[left])
			continue;
		damaged = disk_copy(disk);
		disk_file_cut(damaged, path, left);
		damaged_check(damaged, files[_i], "cut after", left);
	}
	free(chosen);
	disk_remove(disk, path);
	damaged_check(disk_copy(disk), files[_i], "missing", 0);
}
END_TEST

START_TEST(without_a_whole_generation_there_is_no_model)
{
	char path[160];
	uint64_t bytes;

	path_of(files[_i], path);
	disk_file(disk, path, &bytes)[100] ^= 1;
	snprintf(path, sizeof path, "%s/00000000000000000003-00000000000000000003/%s", DIRECTORY, files[1 - _i]);
	disk_file(disk, path, &bytes)[101] ^= 1;
	ck_assert(restart());
	ck_assert_uint_eq(served(), 0);
	ck_assert_uint_eq(counters()->checkpoints_bad, 2);
	ck_assert_uint_eq(counters()->models_recovered, 0);
}
END_TEST

/* ---- many -------------------------------------------------------------------------------------------------------- */

enum { MANY = 10 };

/* Makes so many models and pushes once into each. */
static void push_all(int model_count)
{
	for (int m = 0; m < model_count; m++) {
		struct fake_trainer one;
		char name[24];

		snprintf(name, sizeof name, "many/%02d", m);
		fake_trainer_init(&one, &host, name, fake_manifest(0, 1));
		fake_trainer_join(&one);
		fake_trainer_fill(&one, 0, (float)m);
		(void)fake_host_expect(&host, fake_trainer_push(&one, 1, 0, true), 0);
	}
}

/* Counts the disk calls of a daemon's end and of the next start, with so many models that have news. */
static void calls_count(int model_count, uint64_t *ret_end, uint64_t *ret_start)
{
	uint64_t begun = disk_call_count(disk);

	host.settings.model_count_max = 100;
	service_reconfigure(host.service, &host.now, &host.settings);
	push_all(model_count);
	service_stop(host.service, &host.now);
	fake_host_settle(&host);
	ck_assert(service_idle(host.service));
	*ret_end = disk_call_count(disk) - begun;
	ck_assert(restart());
	*ret_start = disk_call_count(disk) - begun - *ret_end;
	ck_assert_uint_eq(counters()->models_recovered, 0);
}

/* What a start does for each model is to read its name. */
START_TEST(a_model_takes_as_many_calls_however_many_there_are)
{
	uint64_t ends[3], starts[3];

	for (int i = 0; i < 3; i++) {
		teardown();
		setup();
		calls_count(MANY * (i + 1), &ends[i], &starts[i]);
	}
	ck_assert_uint_gt(ends[1], ends[0] + MANY);
	ck_assert_uint_eq(ends[2] - ends[1], ends[1] - ends[0]);
	ck_assert_uint_eq(starts[1], starts[0] + MANY);
	ck_assert_uint_eq(starts[2], starts[1] + MANY);
}
END_TEST

/* The daemon says why, and has room for the second model as soon as the first is unused. */
START_TEST(a_model_without_room_stays_on_disk_until_there_is_some)
{
	const struct fake_reply *answer;

	push_all(2);
	service_stop(host.service, &host.now);
	fake_host_settle(&host);
	host.settings.model_count_max = 1;
	ck_assert(restart());
	fake_host_expect(&host, fake_view(&host, 7, "many/00", "ema", 0, 0), 0);
	answer = fake_host_expect(&host, fake_load(&host, "many/01"), STATUS_ELIMIT);
	ck_assert_msg(strstr(answer->error, "'many/01' is on disk, but loading it") != NULL, "%s", answer->error);
	fake_host_gone(&host, 7);
	fake_host_expect(&host, fake_load(&host, "many/01"), 0);
	ck_assert_ptr_null(service_find(host.service, "many/00", 7));
}
END_TEST

/* ---- owners ------------------------------------------------------------------------------------------------------ */

/* The checkpoint names the model's user, for whom its memory counts as before. */
START_TEST(a_recovered_model_is_its_user_s)
{
	enum { ALICE = 1000, BOB = 1001 };
	struct fake_trainer net, next;
	const struct fake_reply *answer;
	uint64_t bytes;

	fake_trainer_init(&net, &host, "alice/net", fake_manifest(0, 1));
	fake_trainer_init(&next, &host, "alice/next", fake_manifest(0, 1));
	host.uid = ALICE;
	fake_trainer_join(&net);
	fake_trainer_fill(&net, 0, 3);
	(void)fake_host_expect(&host, fake_trainer_push(&net, 1, 0, true), 0);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "alice/net"), 0);
	bytes = model_bytes_held(service_find(host.service, "alice/net", 9));
	/* A model comes back even if its user is now allowed less memory than it takes. */
	host.settings.owner_memory_bytes_max = bytes / 2;
	ck_assert(restart());
	ck_assert_float_eq(fake_average(&host, "alice/net", NULL), 3);
	ck_assert_int_eq(service_find(host.service, "alice/net", 9)->facts.owner.uid, ALICE);
	ck_assert_uint_eq(model_bytes_held(service_find(host.service, "alice/net", 9)), bytes);
	/* While somebody reads the model, its memory is taken from Alice's share; Bob has all of his. */
	fake_host_expect(&host, fake_view(&host, 8, "alice/net", NULL, 0, 0), 0);
	host.settings.owner_memory_bytes_max = 2 * bytes - 1;
	service_reconfigure(host.service, &host.now, &host.settings);
	answer = fake_host_expect(&host, fake_trainer_register(&next), STATUS_EMEMORY);
	ck_assert_msg(strstr(answer->error, "(memory-max-per-user) are left for uid 1000") != NULL, "%s", answer->error);
	host.uid = BOB;
	fake_trainer_join(&next);
	ck_assert_int_eq(service_find(host.service, "alice/next", 10)->facts.owner.uid, BOB);
}
END_TEST

/* ---- memory ------------------------------------------------------------------------------------------------------ */

/* Starts a daemon and opens a view, with the nth allocation failing; false when they needed fewer. */
static bool recovery_attempt(uint64_t nth, bool for_ever)
{
	bool begun, failed;

	host.event[0] = '\0';
	fake_host_restart(&host);
	failing_heap_arm(nth, for_ever);
	begun = service_recover_checkpoints(host.service, &host.now) == 0;
	if (begun)
		fake_host_settle(&host);
	begun = begun && service_recovery_error(host.service) == 0;
	if (begun)
		(void)fake_view(&host, 7, "run42/net", "ema", 0, 0);
	failed = failing_heap_disarm();
	fake_host_gone(&host, 7);
	ck_assert(!service_recovering(host.service));
	/* The daemon has not taken a good checkpoint for a bad one. */
	ck_assert_msg(!is_aside() && counters()->checkpoints_bad == 0, "allocation %lu: %s", (unsigned long)nth,
	              host.event);
	/* The next reader gets the average. */
	if (begun)
		ck_assert_uint_eq(served(), NEWEST);
	return failed;
}

START_TEST(a_recovery_without_memory_condemns_nothing_and_the_next_one_finds_all)
{
	uint64_t nth = 1;

	/* With all allocations failing jansson ends the process by an assertion of its own. */
	if (!_i)
		failing_heap_takes_json();
	while (recovery_attempt(nth, _i)) {
		ck_assert(restart());
		ck_assert_uint_eq(served(), NEWEST);
		nth++;
	}
	ck_assert_uint_gt(nth, 20);
}
END_TEST

/* A job reads back the manifest that it has written. jansson 2.14 overruns a buffer if it cannot grow it for a closing quote. */
static void job_run_with_json_memory(struct store_job *job)
{
	failing_heap_spares_json();
	disk_job_run(job);
	failing_heap_takes_json();
}

START_TEST(a_checkpoint_without_memory_is_refused_and_changes_nothing)
{
	uint64_t nth = 1, refused_count = 0;

	if (!_i)
		failing_heap_takes_json();
	for (bool failed = true; failed; nth++) {
		const struct fake_reply *answer;
		uint64_t number;

		teardown();
		setup();
		push(NEWEST + 1);
		averages[NEWEST + 1] = fake_average(&host, "run42/net", "ema");
		if (!_i)
			host.file_do = job_run_with_json_memory;
		failing_heap_arm(nth, _i);
		number = fake_query(&host, OP_CHECKPOINT, "run42/net");
		failed = failing_heap_disarm();
		answer = fake_host_answer(&host, number);
		ck_assert_ptr_nonnull(answer);
		ck_assert(answer->reply.status == 0 || failed);
		if (answer->reply.status != 0) {
			refused_count++;
			ck_assert_int_eq(answer->reply.status, -ENOMEM);
			ck_assert_uint_eq(served(), NEWEST + 1);
			/* The daemon tries again in a second, and succeeds. */
			fake_host_wait(&host, 1000);
			checkpoint();
		}
		ck_assert(restart());
		ck_assert_uint_eq(served(), NEWEST + 1);
	}
	ck_assert_uint_gt(refused_count, _i ? 3 : 20);
}
END_TEST

START_TEST(a_removal_without_memory_says_what_stays_on_disk)
{
	bool failed = true;

	for (uint64_t nth = 1; failed; nth++) {
		const struct fake_reply *answer;
		uint64_t number;

		teardown();
		setup();
		failing_heap_arm(nth, _i);
		number = fake_query(&host, OP_REMOVE, "run42/net");
		failed = failing_heap_disarm();
		answer = fake_host_answer(&host, number);
		ck_assert_ptr_nonnull(answer);
		if (answer->reply.status == 0 && disk_has(disk, DIRECTORY, NEWEST_NAME))
			ck_assert_ptr_nonnull(strstr(host.event, "on disk"));
		ck_assert(failed || !disk_has(disk, DIRECTORY, NEWEST_NAME));
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("service_recovery");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_loop_test(tcase, a_bit_that_is_turned_is_found_and_the_generation_before_is_served, 0, 2);
	tcase_add_loop_test(tcase, a_file_that_is_cut_off_is_found_and_the_generation_before_is_served, 0, 2);
	tcase_add_test(tcase, a_model_takes_as_many_calls_however_many_there_are);
	tcase_add_test(tcase, a_model_without_room_stays_on_disk_until_there_is_some);
	tcase_add_test(tcase, a_recovered_model_is_its_user_s);
	tcase_add_loop_test(tcase, without_a_whole_generation_there_is_no_model, 0, 2);
	tcase_add_loop_test(tcase, a_recovery_without_memory_condemns_nothing_and_the_next_one_finds_all, 0, 2);
	tcase_add_loop_test(tcase, a_checkpoint_without_memory_is_refused_and_changes_nothing, 0, 2);
	tcase_add_loop_test(tcase, a_removal_without_memory_says_what_stays_on_disk, 0, 2);
	return run_suite_as(suite_of(tcase), CK_FORK); /* what a test changes stays in its process */
}
