/*
 * Which average a trainer goes on with that registers again, because the daemon came back without its memory: what the
 * trainer remembers against what there is on disk.
 */
#include "daemon/core/catalog/load_note.h"
#include "tests/unit/one_service.h"
#include "tests/unit/random_model.h"

#include <check.h>
#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/lifecycle/loader.h"
#include "tests/run_suite.h"
#include "tests/unit/disk_generations.h"
#include "tests/unit/disk_model.h"

static const char ALL[] = "/state/checkpoints", DIRECTORY[] = "/state/checkpoints/net";

static struct fake_trainer trainers[4];
static uint32_t trainer_count;
static struct disk *disk;
static bool writes_no_id; /* manifests lack the average's id, as those of earlier versions */
static bool is_full;      /* no checkpoint can be written */

/* Cuts a member out of a manifest whose end is not written yet. */
static void member_cut(struct job_save *save, const char *member)
{
	char *at = strstr(save->manifest, member), *end = at ? strchr(at, ',') : NULL;

	ck_assert_ptr_nonnull(end);
	memmove(at, end + 1, save->manifest_bytes - (size_t)(end + 1 - save->manifest));
	save->manifest_bytes -= (size_t)(end + 1 - at);
}

static void file_do(struct store_job *job)
{
	if (writes_no_id && job->kind == JOB_SAVE && job->save.as == SAVE_CHECKPOINT)
		member_cut(&job->save, "\"average_id\"");
	if (is_full && job->kind == JOB_SAVE)
		job->status = -ENOSPC;
	else
		disk_job_run(job);
}

static void setup(void)
{
	disk = disk_create();
	disk_use(disk);
	fake_host_init(&host);
	host.state_dir = "/state";
	host.file_do = file_do;
	host.settings.slot_count = 4;
	fake_host_start(&host);
	trainer_count = 0;
	writes_no_id = is_full = false;
}

static void teardown(void)
{
	fake_host_finish(&host);
	disk_destroy(disk);
}

static struct fake_trainer *trainer_make(struct manifest *manifest, uint32_t rank, uint32_t world)
{
	struct fake_trainer *trainer = &trainers[trainer_count++];

	fake_trainer_init(trainer, &host, "net", manifest);
	trainer->rank = rank;
	trainer->world = world;
	trainer->profiles[0] = "ema=constant:decay=0.5";
	return trainer;
}

/* Registers and attaches; notes the identity that it is told, as a trainer does. Returns the answer. */
static const struct fake_reply *join(struct fake_trainer *trainer)
{
	uint64_t number = fake_trainer_register(trainer);

	trainer->average_id = fake_host_expect(&host, number, 0)->reply.average_id;
	ck_assert_uint_gt(trainer->average_id, 0);
	fake_trainer_registered(trainer, number);
	fake_trainer_attached(trainer, fake_trainer_attach(trainer));
	return fake_host_answer(&host, number);
}

/* Registers a trainer that the daemon has lost. The trainer names only its average and the step of that. */
static const struct fake_reply *join_again(struct fake_trainer *trainer, uint64_t average_step)
{
	const struct fake_reply *answer;

	ck_assert_int_eq(fake_host_answer(&host, fake_trainer_attach(trainer))->reply.status, STATUS_ENOMODEL);
	trainer->resume = NULL;
	trainer->epoch = 0;
	trainer->average_step = &average_step;
	answer = join(trainer);
	trainer->average_step = NULL;
	return answer;
}

static const char *push(struct fake_trainer *trainer, uint64_t step, float value)
{
	fake_trainer_fill(trainer, 0, value);
	return fake_host_expect(&host, fake_trainer_push(trainer, step, 0, true), 0)->outcome;
}

/* Registers two ranks with this `resume`. */
static void ranks_join(struct fake_trainer *ranks[2], const char *resume)
{
	for (uint32_t r = 0; r < 2; r++) {
		ranks[r] = trainer_make(fake_manifest(r, 2), r, 2);
		ranks[r]->resume = resume;
		join(ranks[r]);
	}
	ck_assert_uint_eq(ranks[0]->average_id, ranks[1]->average_id);
}

static const char *ranks_push(struct fake_trainer *ranks[2], uint64_t step, float value)
{
	uint64_t number;

	fake_trainer_fill(ranks[0], 0, value);
	fake_trainer_fill(ranks[1], 0, value);
	number = fake_trainer_push(ranks[0], step, 0, true);
	fake_host_expect(&host, fake_trainer_push(ranks[1], step, 0, false), 0);
	return fake_host_expect(&host, number, 0)->outcome;
}

static void checkpoint(void)
{
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), 0);
}

/* Kills the daemon. The next one has only what is on disk, and reads it because somebody asks for the model. */
static void crash(void)
{
	fake_host_restart(&host);
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
	ck_assert(!service_recovering(host.service));
	(void)fake_load(&host, "net");
}

/* An earlier training, whose average is on disk, with the value 100 and of step 9. */
static struct fake_trainer *yesterday(void)
{
	struct fake_trainer *trainer = trainer_make(fake_manifest(0, 1), 0, 1);

	join(trainer);
	ck_assert_str_eq(push(trainer, 8, 100), "started");
	ck_assert_str_eq(push(trainer, 9, 100), "applied");
	checkpoint();
	return trainer;
}

/* ---- another average is on disk ---------------------------------------------------------------------------------- */

START_TEST(an_average_that_was_lost_starts_anew_beside_that_of_yesterday)
{
	struct fake_trainer *old = yesterday(), *trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	const struct fake_reply *answer;
	uint64_t id;

	trainer->resume = "never";
	join(trainer);
	id = trainer->average_id;
	ck_assert_uint_ne(id, old->average_id);
	is_full = true;
	ck_assert_str_eq(push(trainer, 1, 1), "started");
	/* The daemon crashes several times before there is a checkpoint. */
	for (uint64_t step = 2; step < 5; step++) {
		crash();
		ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
		answer = join_again(trainer, step - 1);
		ck_assert(!answer->reply.resumed);
		says(answer->report, "the daemon has lost this EMA, in a restart or a removal: the EMA starts again from "
		                     "the weights of the next update");
		ck_assert_uint_eq(trainer->average_id, id);
		ck_assert_str_eq(push(trainer, step, 1), "started");
		ck_assert_float_eq(fake_average(&host, "net", NULL), 1);
		ck_assert(disk_has(disk, DIRECTORY, "00000000000000000009-"));
	}
	is_full = false;
	checkpoint();
	ck_assert(disk_has(disk, ALL, "net%%old-"));
	ck_assert(disk_has(disk, DIRECTORY, "00000000000000000004-"));
	crash();
	ck_assert(join_again(trainer, 4)->reply.resumed);
	ck_assert_str_eq(push(trainer, 5, 1), "applied");
}
END_TEST

START_TEST(a_replaced_run_is_archived_on_disk_with_the_first_update_of_the_new_one)
{
	struct fake_trainer *trainer;

	yesterday();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	trainer->resume = "never";
	join(trainer);
	push(trainer, 1, 1);
	ck_assert(disk_has(disk, ALL, "net%%old-"));
	crash();
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1);
}
END_TEST

START_TEST(the_log_names_the_checkpoint_that_was_not_taken)
{
	struct fake_trainer *trainer;

	yesterday();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	trainer->resume = "never";
	join(trainer);
	crash();
	host.prompt = false;
	trainer->resume = NULL;
	fake_trainer_register(trainer);
	says(host.event, "net: the EMA restarts from the current weights, because the daemon no longer has this job's "
			 "run. Another run is stored under this name (step 9), and is kept");
	fake_host_settle(&host);
}
END_TEST

START_TEST(all_ranks_start_the_same_average_anew)
{
	struct fake_trainer *ranks[2];

	yesterday();
	ranks_join(ranks, "never");
	crash();
	/* Either rank may come back first. */
	join_again(ranks[_i], 0);
	join_again(ranks[1 - _i], 0);
	ck_assert_str_eq(ranks_push(ranks, 1, 1), "started");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1);
}
END_TEST

START_TEST(who_names_no_average_goes_on_with_what_there_is)
{
	struct fake_trainer *trainer;

	yesterday();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	trainer->resume = "never";
	join(trainer);
	crash();
	trainer->average_id = 0;
	trainer->resume = NULL;
	ck_assert(join(trainer)->reply.resumed);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
}
END_TEST

START_TEST(a_name_that_has_a_new_trainer_is_not_taken_back)
{
	struct fake_trainer *old = yesterday(), *trainer = trainer_make(fake_manifest(0, 2), 0, 2), *other;

	/* The second rank of the old training does not know yet that the name has a new one. */
	other = trainer_make(fake_manifest(1, 2), 1, 2);
	trainer->resume = "never";
	join(trainer);
	other->average_id = old->average_id;
	says(fake_host_expect(&host, fake_trainer_register(other), STATUS_EFENCED)->error, "another run has taken the name");
	ck_assert_uint_eq(net()->facts.average_id, trainer->average_id);
	other->average_id = 0;
	join(other);
}
END_TEST

START_TEST(a_run_is_written_if_its_trainer_does_not_come_back_after_a_restart)
{
	push(yesterday(), 10, 1);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert(!disk_has(disk, DIRECTORY, "00000000000000000010-"));
	fake_host_wait(&host, 10000);
	ck_assert(disk_has(disk, DIRECTORY, "00000000000000000010-"));
}
END_TEST

/* A trainer hung, and another one has taken its place. After a crash the old one may come back first. */
START_TEST(the_newer_trainer_goes_on_whichever_comes_back_first)
{
	const bool is_other = _i & 1, was_written = _i & 2;
	struct fake_trainer *old = yesterday(), *newer = trainer_make(fake_manifest(0, 1), 0, 1);
	uint64_t id;

	newer->resume = is_other ? "never" : NULL;
	join(newer);
	id = newer->average_id;
	ck_assert_int_eq(id != old->average_id, is_other);
	is_full = !was_written;
	push(newer, 10, 0);
	is_full = false;
	if (was_written)
		checkpoint();
	for (int crashes = 0; crashes < 2; crashes++) {
		crash();
		if (was_written) {
			says(fake_host_expect(&host, fake_trainer_register(old), STATUS_EFENCED)->error, "a newer trainer has taken over");
		} else if (crashes == 0) {
			join_again(old, 9);
			push(old, 11, 100);
		}
		join_again(newer, 10);
		ck_assert_uint_eq(newer->average_id, id);
		ck_assert_uint_eq(net()->facts.average_id, id);
		ck_assert(strcmp(push(newer, 12, 0), "stale") != 0);
		fake_host_expect(&host, fake_trainer_push(old, 13, 0, false), STATUS_EFENCED);
		fake_host_expect(&host, fake_trainer_attach(old), STATUS_EFENCED);
	}
}
END_TEST

/* One daemon reads the run from disk, the next one adopts that memory, and only then does a trainer register. */
START_TEST(a_trainer_is_newer_than_all_whose_run_it_finds_in_adopted_memory)
{
	const bool is_memory_of_older_daemon = _i == 1;
	struct fake_trainer *old = yesterday(), *only = trainer_make(fake_manifest(0, 1), 0, 1);
	struct fake_trainer *before = trainer_make(fake_manifest(0, 1), 0, 1);

	crash();
	join(before);
	push(before, 10, 0);
	checkpoint();
	crash();
	fake_average(&host, "net", NULL);
	if (is_memory_of_older_daemon)
		net()->segments.head->epoch = 0;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	join(only);
	ck_assert_uint_gt(only->epoch, before->epoch);
	crash();
	join_again(only, 10);
	ck_assert_str_ne(push(only, 11, 0), "stale");
	fake_host_expect(&host, fake_trainer_register(before), STATUS_EFENCED);
	fake_host_expect(&host, fake_trainer_register(old), STATUS_EFENCED);
}
END_TEST

/* The old trainer's epoch has grown with each crash, far beyond the one with which it began. */
START_TEST(a_trainer_that_has_outlived_crashes_stays_older_than_one_in_adopted_memory)
{
	struct fake_trainer *old = yesterday(), *newer = trainer_make(fake_manifest(0, 1), 0, 1);

	for (uint64_t step = 10; step < 13; step++) {
		crash();
		join_again(old, step - 1);
		push(old, step, 0);
		checkpoint();
	}
	crash();
	fake_average(&host, "net", NULL);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	join(newer);
	fake_host_expect(&host, fake_trainer_register(old), STATUS_EFENCED);
	ck_assert_str_ne(push(newer, 13, 0), "stale");
}
END_TEST

START_TEST(the_newer_ranks_go_on_whichever_come_back_first)
{
	const bool is_other = _i == 1;
	struct fake_trainer *old[2], *newer[2];
	uint64_t id;

	ranks_join(old, NULL);
	ranks_push(old, 1, 100);
	ranks_join(newer, is_other ? "never" : NULL);
	id = newer[0]->average_id;
	ck_assert_int_eq(id != old[0]->average_id, is_other);
	crash();
	join_again(old[0], 1);
	join_again(newer[1], 1);
	fake_host_expect(&host, fake_trainer_attach(old[1]), STATUS_EFENCED);
	if (is_other)
		fake_host_expect(&host, fake_trainer_register(old[0]), STATUS_EFENCED);
	join_again(newer[0], 1);
	fake_host_expect(&host, fake_trainer_attach(old[0]), STATUS_EFENCED);
	ck_assert_uint_eq(net()->facts.average_id, id);
	ck_assert_str_eq(ranks_push(newer, 2, 1), "started");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1);
}
END_TEST

/* ---- another average comes with a file system that is mounted late ------------------------------------------------ */

/* Checks that yesterday's average, of step 9, is on disk again, and that nothing has moved or replaced it. */
static void yesterday_stays(void)
{
	const struct load_note *left;

	says(fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), STATUS_EEXISTS)->error,
	     "another run (step 9) has appeared on disk under");
	left = load_note_find(host.service, "net");
	ck_assert_ptr_nonnull(left);
	says(left->why.text, "To archive the run on disk and start anew, restart with resume=never");
	ck_assert(disk_has(disk, DIRECTORY, "00000000000000000009-"));
	ck_assert(!disk_has(disk, DIRECTORY, "00000000000000000009-00000000000000000002."));
	ck_assert(!disk_has(disk, ALL, "net%%old-"));
}

/* Restarts the daemon, with its memory or without, and goes on with today's training. */
static void go_on(struct fake_trainer *trainer, bool has_memory, uint64_t step)
{
	if (has_memory) {
		ck_assert_int_eq(fake_host_crash(&host), 0);
		ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
		fake_host_settle(&host);
	} else {
		crash();
		ck_assert(!join_again(trainer, step - 1)->reply.resumed);
		push(trainer, step, 1);
	}
	ck_assert_float_eq(fake_average(&host, "net", NULL), 1);
}

START_TEST(an_average_that_comes_late_stays_over_restarts_until_somebody_has_decided)
{
	const bool has_memory = _i & 1, was_written = _i & 2, is_replaced = _i & 4;
	struct disk *late = disk, *empty = disk_create();
	struct fake_trainer *trainer;

	yesterday();
	disk_use(disk = empty);
	crash();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	join(trainer);
	push(trainer, 8, 1);
	push(trainer, 9, 1);
	if (was_written)
		checkpoint(); /* has the same step and version as yesterday's */
	push(trainer, 10, 1);
	disk_use(disk = late);
	for (uint64_t step = 11; step < 14; step++) {
		go_on(trainer, has_memory, step);
		yesterday_stays();
	}
	trainer->average_id = 0;
	if (is_replaced) {
		/* Only the owner of both averages may replace one, or an administrator. */
		trainer->resume = "never";
		host.refused = UINT32_C(1) << ACCESS_ADMIN;
		host.uid++;
		fake_host_expect(&host, fake_trainer_register(trainer), -EACCES);
		host.uid--;
	} else {
		fake_host_expect(&host, fake_query(&host, OP_REMOVE, "net"), 0);
	}
	ck_assert(join(trainer)->reply.resumed == !is_replaced);
	push(trainer, 10, 0);
	ck_assert_float_eq(fake_average(&host, "net", NULL), is_replaced ? 0 : 50);
	if (is_replaced && !has_memory) {
		/* The next daemon knows of this decision, also without the memory. */
		crash();
		join_again(trainer, 10);
		push(trainer, 11, 0);
	}
	checkpoint();
	ck_assert(disk_has(disk, ALL, "net%%old-") == is_replaced);
	ck_assert_ptr_null(load_note_find(host.service, "net"));
	disk_destroy(empty);
}
END_TEST

START_TEST(averages_that_came_late_get_no_manifest_of_this_one_and_are_not_gone_back_to)
{
	struct disk *late = disk, *empty = disk_create();
	struct request request = { .operation = OP_ROLLBACK };
	struct fake_trainer *trainer;

	yesterday();
	disk_use(disk = empty);
	crash();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	join(trainer);
	push(trainer, 8, 1);
	push(trainer, 9, 1);
	checkpoint();
	disk_use(disk = late);
	trainer->average_id = 0;
	trainer->attributes = "{\"lr\":1}";
	join(trainer);
	fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), -ENOENT);
	yesterday_stays();
	for (uint64_t step = 10; step < 20; step++)
		push(trainer, step, 1);
	request_set(&request, model, text_of("net"));
	request_set(&request, step, 10);
	says(fake_host_expect(&host, fake_host_ask(&host, 5, &request, NULL, 0), STATUS_ENOVERSION)->error,
	     "on disk: another run");
	crash();
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
	disk_destroy(empty);
}
END_TEST

/* ---- what is on disk has found no room ---------------------------------------------------------------------------- */

START_TEST(an_average_for_which_there_was_no_room_is_waited_for_by_its_trainer_alone)
{
	const uint64_t bytes_max = host.settings.memory_bytes_max;
	struct fake_trainer *old = yesterday(), *trainer = trainer_make(fake_manifest(0, 1), 0, 1);

	trainer->resume = "never";
	join(trainer);
	host.settings.memory_bytes_max = 4096;
	crash();
	ck_assert_ptr_null(net());
	says(fake_host_expect(&host, fake_trainer_register(old), STATUS_ELIMIT)->error, "is on disk");
	host.settings.memory_bytes_max = bytes_max;
	service_reconfigure(host.service, &host.now, &host.settings);
	ck_assert(!join_again(trainer, 1)->reply.resumed);
	ck_assert_str_eq(push(trainer, 2, 1), "started");
}
END_TEST

/* ---- the same one ------------------------------------------------------------------------------------------------ */

START_TEST(an_average_goes_on_from_its_older_checkpoint)
{
	struct fake_trainer *trainer = yesterday();
	const struct fake_reply *answer;

	push(trainer, 10, 0);
	push(trainer, 11, 0);
	crash();
	answer = join_again(trainer, 11);
	ck_assert(answer->reply.resumed);
	says(answer->report, "the trainer has reconnected: the EMA resumes from step 9");
	ck_assert_uint_eq(answer->reply.last_step, 9);
	ck_assert_str_eq(push(trainer, 12, 100), "applied");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
}
END_TEST

START_TEST(a_push_that_was_averaged_before_the_crash_is_not_averaged_again)
{
	struct fake_trainer *trainer = yesterday();

	crash();
	/* The trainer pushes step 9 again, because it got no answer. */
	join_again(trainer, 9);
	ck_assert_str_eq(push(trainer, 9, 0), "duplicate");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
}
END_TEST

START_TEST(a_checkpoint_of_an_earlier_emad_is_the_same_average_at_every_start)
{
	struct fake_trainer *trainer, *other;
	uint64_t id;

	writes_no_id = true;
	yesterday();
	writes_no_id = false;
	crash();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	ck_assert(join(trainer)->reply.resumed);
	id = trainer->average_id;
	for (uint64_t step = 10; step < 12; step++) {
		push(trainer, step, 100);
		crash();
		ck_assert(join_again(trainer, step)->reply.resumed);
		ck_assert_uint_eq(trainer->average_id, id);
	}
	/* A training that starts anew has another id. */
	other = trainer_make(fake_manifest(0, 1), 0, 1);
	other->resume = "never";
	join(other);
	ck_assert_uint_ne(other->average_id, id);
	crash();
	ck_assert(!join_again(other, 0)->reply.resumed);
}
END_TEST

START_TEST(an_average_keeps_its_id_until_it_abandons_steps_and_its_origin_for_ever)
{
	static const char *const profiles[] = { "slow=constant:decay=0.9", NULL };
	struct fake_trainer *trainer = yesterday(), *wide;
	uint64_t id = trainer->average_id, start_step = 9;
	struct request request = { .operation = OP_ROLLBACK };

	fake_host_expect(&host, fake_profiles_set(&host, "net", profiles, 1000), 0);
	ck_assert_uint_eq(net()->facts.average_id, id);
	push(trainer, 10, 0);
	push(trainer, 11, 0);
	request_set(&request, model, text_of("net"));
	request_set(&request, step, 10);
	fake_host_expect(&host, fake_host_ask(&host, 5, &request, NULL, 0), 0);
	/* The abandoned step is archived under the old id. */
	ck_assert_uint_eq(facts_origin(&net()->facts), id);
	ck_assert_uint_ne(net()->facts.average_id, id);
	id = net()->facts.average_id;
	trainer->average_id = 0;
	trainer->start_step = &start_step;
	trainer->rewind = "continue";
	join(trainer);
	ck_assert_uint_eq(trainer->average_id, id);
	wide = trainer_make(fake_manifest(0, 2), 0, 2);
	wide->resume = "adapt";
	join(wide);
	ck_assert_uint_eq(wide->average_id, id);
	/* A daemon that adopts the memory has the id, too. */
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_eq(net()->facts.average_id, id);
}
END_TEST

START_TEST(a_trainer_that_reconnects_between_rollbacks_still_finds_its_run_on_disk)
{
	struct fake_trainer *trainer = yesterday();
	struct request request = { .operation = OP_ROLLBACK };

	request_set(&request, model, text_of("net"));
	request_set(&request, step, 9);
	for (int i = 0; i < 3; i++) {
		push(trainer, 10, 0);
		fake_host_expect(&host, fake_host_ask(&host, 5, &request, NULL, 0), 0);
		crash();
		ck_assert(join_again(trainer, 9)->reply.resumed);
		ck_assert_uint_eq(newest()->step, 9);
	}
}
END_TEST

/* ---- training went back ------------------------------------------------------------------------------------------ */

START_TEST(a_checkpoint_from_before_training_went_back_goes_on_with_the_earlier_steps)
{
	struct fake_trainer *trainer = yesterday();
	uint64_t start_step = 4;
	char *history;
	const struct fake_reply *view;

	trainer->average_id = 0;
	trainer->start_step = &start_step;
	trainer->rewind = "continue";
	join(trainer);
	push(trainer, 4, 100);
	push(trainer, 5, 100);
	trainer->start_step = NULL;
	trainer->rewind = NULL;
	crash();
	/* The checkpoint, of step 9, is from before the training went back. */
	ck_assert_uint_eq(net()->facts.step, 9);
	ck_assert_uint_eq(join_again(trainer, 5)->reply.last_step, 5);
	ck_assert_str_eq(push(trainer, 5, 0), "duplicate");
	ck_assert_str_eq(push(trainer, 6, 0), "applied");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 50);
	view = fake_host_expect(&host, fake_view(&host, 901, "net", NULL, 0, 0), 0);
	history = fake_metadata(&host, view, "emad.history");
	says(history, "\"step\":5,\"updates\":1,\"change\":\"continued\",\"from\":\"step 9\"");
	free(history);
	fake_host_gone(&host, 901);
}
END_TEST

START_TEST(steps_that_were_stale_before_the_crash_are_stale_behind_it)
{
	struct fake_trainer *trainer = yesterday();

	trainer->average_id = 0;
	ck_assert_uint_eq(join(trainer)->reply.last_step, 9);
	ck_assert_str_eq(push(trainer, 5, 0), "stale");
	crash();
	join_again(trainer, 9);
	ck_assert_str_eq(push(trainer, 6, 0), "stale");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
}
END_TEST

/* ---- other tensors, profiles, ranks ------------------------------------------------------------------------------ */

START_TEST(other_tensors_than_those_on_disk_go_on_by_adapting)
{
	static const struct tensor_row rows[] = {
		{ "w", DTYPE_F32, false, SHAPE(FAKE_ELEMENTS / 2, 2) },
		{ "v", DTYPE_F32, false, SHAPE(4) },
	};
	struct fake_trainer *trainer;
	const struct fake_reply *answer;

	yesterday();
	trainer = trainer_make(manifest_of_rows(rows, 2), 0, 1);
	trainer->resume = "adapt";
	join(trainer);
	crash();
	answer = join_again(trainer, 9);
	ck_assert(answer->reply.resumed);
	says(answer->report, "1 new ('v')");
	ck_assert_str_eq(push(trainer, 10, 0), "applied");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 50);
}
END_TEST

/* A training registers other tensors, pushes nothing, and comes back with the former ones. */
START_TEST(other_tensors_change_nothing_on_disk_until_they_are_pushed)
{
	static const struct tensor_row row = { "z", DTYPE_F32, false, SHAPE(4) };
	struct fake_trainer *trainer;

	yesterday();
	trainer = trainer_make(manifest_of_rows(&row, 1), 0, 1);
	trainer->resume = "adapt";
	join(trainer);
	service_stop(host.service, &host.now);
	fake_host_settle(&host);
	crash();
	trainer = trainer_make(fake_manifest(0, 1), 0, 1);
	ck_assert(join(trainer)->reply.resumed);
	push(trainer, 10, 0);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 50);
}
END_TEST

START_TEST(another_world_than_that_on_disk_goes_on_by_adapting)
{
	struct fake_trainer *ranks[2];

	yesterday();
	ranks_join(ranks, "adapt");
	crash();
	join_again(ranks[1], 9);
	join_again(ranks[0], 9);
	ck_assert_str_eq(ranks_push(ranks, 10, 0), "applied");
	ck_assert_float_eq(fake_average(&host, "net", NULL), 50);
}
END_TEST

START_TEST(other_profiles_than_those_on_disk_are_taken_over)
{
	struct fake_trainer *trainer = yesterday();

	trainer->average_id = 0;
	trainer->resume = "adapt";
	trainer->profiles[0] = "ema=constant:decay=0.75";
	join(trainer);
	crash();
	join_again(trainer, 9);
	push(trainer, 10, 0);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 75);
}
END_TEST

START_TEST(profiles_that_were_changed_on_request_stay)
{
	static const char *const profiles[] = { "ema=constant:decay=0.75", NULL };
	struct fake_trainer *trainer = yesterday();

	fake_host_expect(&host, fake_profiles_set(&host, "net", profiles, 1000), 0);
	checkpoint();
	crash();
	join_again(trainer, 9);
	push(trainer, 10, 0);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 75);
}
END_TEST

/* No version has these profiles yet, so that none can be written to disk. */
START_TEST(profiles_that_were_changed_behind_the_last_snapshot_outlive_the_daemon)
{
	static const char *const more[] = { "slow=constant:decay=0.75", NULL }, *const again[] = { "ema=constant:decay=0.5", NULL };
	struct fake_trainer *trainer = yesterday();

	fake_host_expect(&host, fake_profiles_set(&host, "net", more, 1000), 0);
	if (_i == 1) {
		fake_host_expect(&host, fake_profile_remove(&host, "net", "ema", 1000), 0);
		fake_host_expect(&host, fake_profiles_set(&host, "net", again, 1000), 0);
	}
	for (int ends = 0; ends < 2; ends++) {
		service_stop(host.service, &host.now);
		fake_host_settle(&host);
		crash();
	}
	join_again(trainer, 9);
	push(trainer, 10, 0);
	push(trainer, 11, 8);
	ck_assert_float_eq(fake_average(&host, "net", "ema"), 29);
	ck_assert_float_eq(fake_average(&host, "net", "slow"), 2);
}
END_TEST

/* ---- nothing is there -------------------------------------------------------------------------------------------- */

START_TEST(a_model_that_was_removed_starts_anew_for_all_its_ranks)
{
	struct fake_trainer *ranks[2];
	uint64_t id;

	ranks_join(ranks, NULL);
	id = ranks[0]->average_id;
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "net"), 0);
	join_again(ranks[0], 7);
	join_again(ranks[1], 8);
	ck_assert_uint_eq(ranks[0]->average_id, id);
	ck_assert_uint_eq(ranks[1]->average_id, id);
	ck_assert_str_eq(ranks_push(ranks, 9, 1), "started");
}
END_TEST

/* ---- what a first registration is told --------------------------------------------------------------------------- */

START_TEST(a_registration_is_told_where_the_average_stands)
{
	struct fake_trainer *trainer = yesterday();
	uint64_t start_step = 5;
	const struct fake_reply *answer;

	trainer->average_id = 0;
	says(join(trainer)->report, "found a stored run at step 9");
	trainer->average_id = 0;
	trainer->start_step = &start_step;
	host.complaint_count = 0;
	answer = join(trainer);
	says(answer->report, "step 5, but the EMA is already at step 9");
	says(answer->report, "rewind=back to roll the EMA back too, rewind=continue to average the repeated steps");
	ck_assert_uint_eq(host.complaint_count, 1);
	/* No warning comes if the training begins at the average's step, or says rewind=continue. */
	trainer->average_id = 0;
	start_step = 9;
	ck_assert_ptr_null(strstr(join(trainer)->report, "step"));
	trainer->average_id = 0;
	start_step = 5;
	trainer->rewind = "continue";
	ck_assert_ptr_null(strstr(join(trainer)->report, "step"));
	ck_assert_uint_eq(host.complaint_count, 1);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("service_average");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, an_average_that_was_lost_starts_anew_beside_that_of_yesterday);
	tcase_add_test(tcase, a_run_is_written_if_its_trainer_does_not_come_back_after_a_restart);
	tcase_add_test(tcase, a_replaced_run_is_archived_on_disk_with_the_first_update_of_the_new_one);
	tcase_add_test(tcase, the_log_names_the_checkpoint_that_was_not_taken);
	tcase_add_loop_test(tcase, all_ranks_start_the_same_average_anew, 0, 2);
	tcase_add_test(tcase, who_names_no_average_goes_on_with_what_there_is);
	tcase_add_test(tcase, a_name_that_has_a_new_trainer_is_not_taken_back);
	tcase_add_loop_test(tcase, the_newer_trainer_goes_on_whichever_comes_back_first, 0, 4);
	tcase_add_loop_test(tcase, a_trainer_is_newer_than_all_whose_run_it_finds_in_adopted_memory, 0, 2);
	tcase_add_test(tcase, a_trainer_that_has_outlived_crashes_stays_older_than_one_in_adopted_memory);
	tcase_add_loop_test(tcase, the_newer_ranks_go_on_whichever_come_back_first, 0, 2);
	tcase_add_loop_test(tcase, an_average_that_comes_late_stays_over_restarts_until_somebody_has_decided, 0, 8);
	tcase_add_test(tcase, averages_that_came_late_get_no_manifest_of_this_one_and_are_not_gone_back_to);
	tcase_add_test(tcase, an_average_for_which_there_was_no_room_is_waited_for_by_its_trainer_alone);
	tcase_add_test(tcase, an_average_goes_on_from_its_older_checkpoint);
	tcase_add_test(tcase, a_push_that_was_averaged_before_the_crash_is_not_averaged_again);
	tcase_add_test(tcase, a_checkpoint_of_an_earlier_emad_is_the_same_average_at_every_start);
	tcase_add_test(tcase, a_trainer_that_reconnects_between_rollbacks_still_finds_its_run_on_disk);
	tcase_add_test(tcase, an_average_keeps_its_id_until_it_abandons_steps_and_its_origin_for_ever);
	tcase_add_test(tcase, a_checkpoint_from_before_training_went_back_goes_on_with_the_earlier_steps);
	tcase_add_test(tcase, steps_that_were_stale_before_the_crash_are_stale_behind_it);
	tcase_add_test(tcase, other_tensors_than_those_on_disk_go_on_by_adapting);
	tcase_add_test(tcase, other_tensors_change_nothing_on_disk_until_they_are_pushed);
	tcase_add_test(tcase, another_world_than_that_on_disk_goes_on_by_adapting);
	tcase_add_test(tcase, other_profiles_than_those_on_disk_are_taken_over);
	tcase_add_test(tcase, profiles_that_were_changed_on_request_stay);
	tcase_add_loop_test(tcase, profiles_that_were_changed_behind_the_last_snapshot_outlive_the_daemon, 0, 2);
	tcase_add_test(tcase, a_model_that_was_removed_starts_anew_for_all_its_ranks);
	tcase_add_test(tcase, a_registration_is_told_where_the_average_stands);
	return run_suite(suite_of(tcase));
}
