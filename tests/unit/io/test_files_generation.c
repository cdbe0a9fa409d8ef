/*
 * Generations on a real disk: what is found after a kill, kept, marked, set aside and listed. On a disk in memory test_generation_faults.c
 * has every call fail, and test_power_cut.c cuts the power at every call.
 */
#include "daemon/io/store/files.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "daemon/core/model/average_id.h"
#include "daemon/io/store/claims.h"
#include "daemon/io/store/write.h"
#include "proto/wire/layout.h"
#include "tests/directory_remove.h"
#include "tests/run_suite.h"
#include "tests/unit/faulty_files.h"

enum { BYTES = 70000 };

static char root[80], command[400];
static atomic_bool abandons;
static uint8_t images[3][BYTES], target[BYTES];
static uint64_t average_id; /* the latest average; one that lies in its place on disk was given up for it */

static const struct files_place place = {
	.state_dir = root,
	.calls = &faulty_files,
	.abandons = &abandons,
	.space_hint = "; make room",
};

static void setup(void)
{
	strcpy(root, "/tmp/emad-test-generation-XXXXXX");
	ck_assert_ptr_nonnull(mkdtemp(root));
	memset(&fault, 0, sizeof fault);
	average_id = GIVEN_UP_ANY;
	atomic_store(&abandons, false);
	for (int v = 0; v < 3; v++)
		memset(images[v], 'a' + v, BYTES);
}

static void teardown(void)
{
	ck_assert_int_eq(directory_remove(root), 0);
}

/* ---- jobs -------------------------------------------------------------------------------------------------------- */

static struct store_job *job_make(enum job_kind kind, uint64_t version)
{
	const struct generation_name name = { 10 * version, version };
	const struct store_file file = { .profile = "ema", .bytes = images[version % 3], .byte_count = BYTES,
		                         .checksum = layout_checksum(images[version % 3], BYTES) };
	struct store_job *job = store_job_create(kind, "run42/net", NULL);

	ck_assert_ptr_nonnull(job);
	job->wall_us = 1790000000000000;
	if (kind == JOB_SAVE)
		job->save = (struct job_save){ .name = name, .run.id = average_id, .keep_count = 2, .file_count = 1, .files = { file } };
	if (kind == JOB_FIND)
		job->find = (struct job_find){ .name = name, .step_max = UINT64_MAX, .expects_root = true };
	if (kind == JOB_READ)
		job->read = (struct job_read){ .name = name, .run_id = average_id, .file_count = 1, .files = { file } };
	if (kind == JOB_HISTORY)
		job->history = (struct job_history){ .profile_count = 1, .profiles = { "ema" } };
	if (kind == JOB_SNAPSHOT)
		job->snapshots = (struct job_snapshots){ .count = 1, .items = { { .file = file } } };
	return job;
}

static int job_run(struct store_job *job)
{
	int status;

	files_job_run(&place, job);
	status = job->status;
	ck_assert(status == 0 || job->reason.text[0]);
	store_job_destroy(job);
	return status;
}

static struct store_job *write_job(uint64_t version, bool starts)
{
	struct store_job *job;

	average_id += starts ? 1 << 16 : 0;
	job = job_make(JOB_SAVE, version);
	job->save.is_first = starts;
	job->save.creates_root = true;
	job->save.manifest = malloc(256 + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(job->save.manifest);
	job->save.manifest_bytes = (size_t)snprintf(
		job->save.manifest, 256,
		"{\"format\":1,\"model\":\"run42/net\",\"version\":%lu,\"step\":%lu,\"updates\":%lu,\"published_us\":5,"
		"\"average_id\":%lu,\"tensors\":[]", (unsigned long)version, (unsigned long)(10 * version),
		(unsigned long)(100 * version), (unsigned long)average_id);
	return job;
}

static void write_whole(uint64_t version)
{
	ck_assert_int_eq(job_run(write_job(version, version == 1)), 0);
}

/* The newest version that is found and whose file is as it was written; 0: none; or a failure. */
static int64_t look(void)
{
	struct store_job *job = job_make(JOB_FIND, UINT64_MAX), *fill;
	int64_t version;
	int status;

	files_job_run(&place, job);
	status = job->status;
	version = job->find.manifest ? (int64_t)job->find.name.version : 0;
	store_job_destroy(job);
	if (status != 0 || version == 0)
		return status;
	fill = job_make(JOB_READ, (uint64_t)version);
	fill->read.files[0].bytes = target;
	memset(target, 0, sizeof target);
	status = job_run(fill);
	if (status != 0)
		return status;
	ck_assert_mem_eq(target, images[version % 3], BYTES);
	return version;
}

static int64_t look_unharmed(void)
{
	fault.countdown = 0;
	return look();
}

/* The version that a rollback to a step finds below a bound; 0: none, with what there is in *ret_reason; or a failure. */
static int64_t seek(uint64_t step, uint64_t bound, struct reason *ret_reason)
{
	struct store_job *job = job_make(JOB_FIND, bound);
	int64_t version;

	job->find.expects_root = false;
	job->find.step_max = step;
	files_job_run(&place, job);
	version = job->status ? job->status : job->find.manifest ? (int64_t)job->find.name.version : 0;
	*ret_reason = job->reason;
	store_job_destroy(job);
	return version;
}

static int mark(uint64_t step, bool marks, struct reason *ret_reason)
{
	struct store_job *job = job_make(JOB_MARK, 1);
	int status;

	job->mark.step = step;
	job->mark.keep = marks;
	files_job_run(&place, job);
	status = job->status;
	if (ret_reason)
		*ret_reason = job->reason;
	ck_assert(status != 0 || job->mark.name.step == step);
	store_job_destroy(job);
	return status;
}

/* Lists what is on disk; free it with store_job_destroy. NULL on failure, for which there must be a sentence. */
static struct store_job *list(void)
{
	struct store_job *job = job_make(JOB_HISTORY, 1);

	files_job_run(&place, job);
	if (job->status == 0)
		return job;
	ck_assert(job->reason.text[0]);
	store_job_destroy(job);
	return NULL;
}

static void damage(const char *name)
{
	snprintf(command, sizeof command, "printf x | dd of='%s/checkpoints/run42%%net/'%s conv=notrunc status=none", root,
	         name);
	ck_assert_int_eq(system(command), 0);
}

/* Which facts the newest manifest has: 1 or 2, by facts_job; 0: those that it was first written with. */
static int facts_look(void)
{
	struct store_job *job = job_make(JOB_FIND, UINT64_MAX);
	int facts = 0;

	fault.countdown = 0;
	files_job_run(&place, job);
	ck_assert_int_eq(job->status, 0);
	ck_assert_ptr_nonnull(job->find.manifest);
	if (strstr(job->find.manifest, "\"facts\":"))
		facts = atoi(strstr(job->find.manifest, "\"facts\":") + 8);
	store_job_destroy(job);
	return facts;
}

static struct store_job *facts_job(uint64_t version, int facts)
{
	struct store_job *job = job_make(JOB_SAVE, version);

	job->save.as = SAVE_MANIFEST;
	job->save.manifest = malloc(64 + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(job->save.manifest);
	job->save.manifest_bytes = (size_t)sprintf(job->save.manifest, "{\"format\":1,\"facts\":%d", facts);
	return job;
}

/* ---- tests ------------------------------------------------------------------------------------------------------- */

/* Writes in a process that ends before its n-th call; true when it did. */
static bool write_killed(uint64_t version, int n)
{
	pid_t child = fork();
	int state;

	ck_assert_int_ge(child, 0);
	if (child == 0) {
		fault.countdown = n;
		fault.kills = true;
		_exit(job_run(write_job(version, false)) == 0 ? 0 : 1);
	}
	ck_assert_int_eq(waitpid(child, &state, 0), child);
	ck_assert(WIFEXITED(state) && (WEXITSTATUS(state) == FAULTY_FILES_KILLED || WEXITSTATUS(state) == 0));
	return WEXITSTATUS(state) == FAULTY_FILES_KILLED;
}

START_TEST(killed_before_any_call_a_whole_generation_is_there)
{
	uint64_t version = 3;
	bool renamed_before = false;
	int n = 1;

	write_whole(1);
	write_whole(2);
	for (; write_killed(version, n); n++, version++) {
		int64_t there = look_unharmed();
		bool renamed = there == (int64_t)version;

		ck_assert_msg(renamed || there == (int64_t)version - 1, "call %d: version %d", n, (int)there);
		/* Once the new version is there after a kill, it is also there after later ones. */
		ck_assert(renamed || !renamed_before);
		renamed_before = renamed;
		/* The next checkpoint also finishes the removal of old ones, which the kill has cut short. */
		if (renamed)
			version++;
		write_whole(version);
		ck_assert_int_eq(look_unharmed(), (int64_t)version);
	}
	ck_assert(renamed_before);
	ck_assert_int_gt(n, 40);
}
END_TEST

START_TEST(another_manifest_takes_the_place_of_the_one_that_is_there)
{
	write_whole(1);
	write_whole(2);
	for (int facts = 1; facts <= 2; facts++) {
		ck_assert_int_eq(job_run(facts_job(2, facts)), 0);
		ck_assert_int_eq(facts_look(), facts);
		ck_assert_int_eq(look_unharmed(), 2);
	}
	snprintf(command, sizeof command, "test $(ls -A '%s/checkpoints/run42%%net/00000000000000000020-00000000000000000002'"
	         " | wc -l) = 2", root);
	ck_assert_int_eq(system(command), 0);
	/* For a generation that has been removed no lone manifest is written. */
	ck_assert_int_eq(job_run(facts_job(3, 1)), -ENOENT);
	ck_assert_int_eq(look_unharmed(), 2);
}
END_TEST

START_TEST(whichever_call_fails_the_manifest_is_the_one_or_the_other)
{
	static const int errors[] = { EIO, ENOSPC, EDQUOT, EROFS, ENOMEM };

	fault.error = errors[_i];
	write_whole(1);
	write_whole(2);
	for (int n = 1;; n++) {
		int status, facts;

		ck_assert_int_eq(job_run(facts_job(2, 1)), 0);
		fault.countdown = n;
		fault.failed_at = NULL;
		status = job_run(facts_job(2, 2));
		if (!fault.failed_at) {
			ck_assert_int_eq(status, 0);
			break;
		}
		facts = facts_look();
		ck_assert_msg(status == 0 ? facts == 2 : status == -errors[_i] && facts > 0, "%s: %d, %d", fault.failed_at,
		              status, facts);
		ck_assert_int_eq(look_unharmed(), 2);
	}
	ck_assert_int_eq(facts_look(), 2);
}
END_TEST

START_TEST(killed_before_any_call_the_manifest_is_the_one_or_the_other)
{
	bool renamed = false;
	int state = FAULTY_FILES_KILLED << 8;

	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(job_run(facts_job(2, 1)), 0);
	for (int n = 1; WEXITSTATUS(state) == FAULTY_FILES_KILLED; n++) {
		pid_t child = fork();

		ck_assert_int_ge(child, 0);
		if (child == 0) {
			fault.countdown = n;
			fault.kills = true;
			_exit(job_run(facts_job(2, 2)) == 0 ? 0 : 1);
		}
		ck_assert_int_eq(waitpid(child, &state, 0), child);
		ck_assert(WIFEXITED(state) && WEXITSTATUS(state) != 1);
		ck_assert(facts_look() == 2 || (facts_look() == 1 && !renamed));
		renamed = facts_look() == 2;
		ck_assert_int_eq(look_unharmed(), 2);
	}
	ck_assert(renamed);
	/* A half-written manifest is in nobody's way. */
	ck_assert_int_eq(job_run(facts_job(2, 1)), 0);
	ck_assert_int_eq(facts_look(), 1);
}
END_TEST

START_TEST(another_average_of_the_same_name_moves_the_old_one_aside)
{
	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(job_run(write_job(1, true)), 0);
	ck_assert_int_eq(look_unharmed(), 1);
	snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net%%%%old-1790000000/"
	         "00000000000000000020-00000000000000000002'", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

/* Puts another directory in the place of the state directory when a job has opened that. */
static int mount_over(const char *path, int flags)
{
	const int fd = files_system.open(path, flags);

	snprintf(command, sizeof command, "R=%s; test ! -d $R.late || { mv $R $R.hidden && mv $R.late $R; }", root);
	ck_assert_int_eq(system(command), 0);
	return fd;
}

START_TEST(an_average_is_archived_where_the_job_began_whatever_is_mounted_over_it)
{
	struct files_place mounted = place;
	struct files_calls calls = *place.calls;
	struct store_job *job = job_make(JOB_SNAPSHOT, 1);

	write_whole(1);
	snprintf(command, sizeof command, "R=%s; mv $R $R.late && mkdir $R", root);
	ck_assert_int_eq(system(command), 0);
	calls.open = mount_over;
	mounted.calls = &calls;
	job->snapshots.run.id = average_id + (1 << 16);
	files_job_run(&mounted, job);
	ck_assert_int_eq(job->snapshots.items[0].status, 0);
	store_job_destroy(job);
	snprintf(command, sizeof command, "R=%s; test -d $R.hidden/snapshots && test ! -e $R/snapshots && rm -r $R.hidden", root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), 1);
}
END_TEST

START_TEST(what_is_discarded_is_not_found)
{
	write_whole(1);
	ck_assert_int_eq(job_run(job_make(JOB_REMOVE, 1)), 0);
	ck_assert_int_eq(look_unharmed(), 0);
	ck_assert_int_eq(job_run(job_make(JOB_REMOVE, 1)), 0);
}
END_TEST

START_TEST(a_removal_leaves_only_marked_generations)
{
	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(job_run(job_make(JOB_REMOVE, 1)), 0);
	snprintf(command, sizeof command, "test -z \"$(ls '%s/checkpoints')\"", root);
	ck_assert_int_eq(system(command), 0);
	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	ck_assert_int_eq(job_run(job_make(JOB_REMOVE, 1)), 0);
	ck_assert_int_eq(look_unharmed(), 0);
	snprintf(command, sizeof command, "test \"$(ls '%s/checkpoints/run42%%net%%%%old-1790000000')\" = "
	         "00000000000000000010-00000000000000000001", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(what_goes_aside_in_the_same_second_takes_the_next_name)
{
	for (int i = 0; i < 4; i++) {
		write_whole(1);
		ck_assert_int_eq(look_unharmed(), 1);
		ck_assert_int_eq(mark(10, true, NULL), 0);
	}
	snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net%%%%old-1790000000-3/"
	         "00000000000000000010-00000000000000000001'", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(names_of_a_second_are_many)
{
	for (int i = 0; i < 300; i++) {
		write_whole(1);
		ck_assert_int_eq(job_run(job_make(JOB_REMOVE, 1)), 0);
	}
	ck_assert_int_eq(look_unharmed(), 0);
}
END_TEST

START_TEST(what_was_abandoned_leaves_nothing)
{
	write_whole(1);
	atomic_store(&abandons, true);
	ck_assert_int_eq(job_run(write_job(2, false)), STATUS_ESHUTDOWN);
	atomic_store(&abandons, false);
	ck_assert_int_eq(look_unharmed(), 1);
}
END_TEST

/* ---- going back, listing, marking -------------------------------------------------------------------------------- */

START_TEST(a_seek_finds_the_newest_of_a_step_or_before_below_its_bound)
{
	struct reason reason;

	ck_assert_int_eq(seek(100, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "nothing");
	write_whole(1);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	write_whole(2);
	write_whole(3);
	ck_assert_int_eq(seek(UINT64_MAX, UINT64_MAX / 10, &reason), 3);
	ck_assert_int_eq(seek(29, UINT64_MAX / 10, &reason), 2);
	ck_assert_int_eq(seek(29, 2, &reason), 1);
	ck_assert_int_eq(seek(10, UINT64_MAX / 10, &reason), 1);
	ck_assert_int_eq(seek(9, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "steps 30, 20, 10");
	ck_assert_int_eq(seek(UINT64_MAX, 1, &reason), 0);
}
END_TEST

START_TEST(checkpoints_that_were_unmounted_are_not_taken_for_none)
{
	write_whole(1);
	snprintf(command, sizeof command, "mv '%s/checkpoints' '%s/elsewhere'", root, root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), -ENOENT);
	snprintf(command, sizeof command, "mkdir '%s/checkpoints'", root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), 0);
}
END_TEST

START_TEST(a_seek_sets_aside_what_is_damaged_and_says_why_beside_it)
{
	struct store_job *job;
	struct reason reason;

	write_whole(1);
	write_whole(2);
	damage("00000000000000000020-00000000000000000002/manifest.json");
	ck_assert_int_eq(seek(25, UINT64_MAX / 10, &reason), STATUS_ECORRUPT);
	ck_assert_int_eq(seek(25, UINT64_MAX / 10, &reason), 1);
	job = list();
	ck_assert_uint_eq(job->history.listing->checkpoint_count, 2);
	ck_assert_uint_eq(job->history.listing->checkpoints[0].aside_s, 1790000000);
	ck_assert(!job->history.listing->checkpoints[0].whole);
	ck_assert_ptr_nonnull(strstr(job->history.listing->checkpoints[0].reason, "manifest.json is truncated or damaged"));
	ck_assert(job->history.listing->checkpoints[1].whole);
	store_job_destroy(job);
}
END_TEST

START_TEST(a_marked_generation_stays_until_the_mark_is_taken_away)
{
	struct reason reason;

	write_whole(1);
	ck_assert_int_eq(mark(11, true, &reason), STATUS_ENOVERSION);
	ck_assert_str_eq(reason.text, "step 10");
	ck_assert_int_eq(mark(10, true, NULL), 0);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	for (uint64_t version = 2; version < 6; version++)
		write_whole(version);
	ck_assert_int_eq(seek(15, UINT64_MAX / 10, &reason), 1);
	ck_assert_int_eq(mark(10, false, NULL), 0);
	ck_assert_int_eq(mark(10, false, NULL), 0);
	write_whole(6);
	ck_assert_int_eq(seek(15, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "steps 60, 50");
}
END_TEST

START_TEST(the_first_after_each_multiple_of_steps_stays)
{
	/* Steps 10, 20 ... 120. */
	for (uint64_t version = 1; version <= 12; version++) {
		struct store_job *job = write_job(version, false);

		job->save.keep_steps = 40;
		ck_assert_int_eq(job_run(job), 0);
	}
	for (uint64_t version = 1; version <= 12; version++) {
		snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net/%020d-%020d'", root,
		         (int)(10 * version), (int)version);
		ck_assert_msg((system(command) == 0) == (version == 4 || version == 8 || version >= 11), "%d", (int)version);
	}
}
END_TEST

START_TEST(the_one_before_the_newest_may_be_written_last)
{
	struct store_job *job;

	write_whole(1);
	write_whole(3);
	/* The second time stands for the next daemon, which does not know that the checkpoint is there. */
	for (int times = 0; times < 2; times++) {
		job = write_job(2, false);
		job->save.is_former = true;
		job->save.keep_count = 3;
		ck_assert_int_eq(job_run(job), 0);
	}
	ck_assert_int_eq(look(), 3);
	snprintf(command, sizeof command, "cd '%s/checkpoints/run42%%net' && test \"$(ls | wc -l)\" = 3 && test -d %020d-%020d && test -d %020d-%020d", root,
	         10, 1, 20, 2);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(steps_that_training_passes_again_stay_as_well)
{
	/* The average went back from step 100 to 30. Step 30 is not the first after any multiple of 40. */
	static const uint64_t steps[] = { 20, 40, 60, 80, 100, 30, 41, 60, 80, 90, 100 };
	static const bool stays[] = { false, true, false, true, false, false, true, false, true, true, true };

	for (uint64_t version = 1; version <= 11; version++) {
		struct store_job *job = write_job(version, false);

		job->save.name.step = steps[version - 1];
		job->save.keep_steps = 40;
		ck_assert_int_eq(job_run(job), 0);
	}
	for (uint64_t version = 1; version <= 11; version++) {
		snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net/%020d-%020d'", root,
		         (int)steps[version - 1], (int)version);
		ck_assert_msg((system(command) == 0) == stays[version - 1], "%d", (int)version);
	}
}
END_TEST

START_TEST(a_list_has_all_that_there_is_newest_first)
{
	struct store_job *job = list();
	const struct listed_checkpoint *at;

	ck_assert_uint_eq(job->history.listing->checkpoint_count + job->history.listing->snapshot_count, 0);
	store_job_destroy(job);
	write_whole(1);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	write_whole(2);
	write_whole(3);
	snprintf(command, sizeof command,
	         "mkdir -p '%s/snapshots/run42/net/ema' && cd '%s/snapshots/run42/net/ema' && "
	         "printf abc >00000000000000000016.safetensors && touch 00000000000000000032.safetensors other", root, root);
	ck_assert_int_eq(system(command), 0);
	snprintf(command, sizeof command, "printf x >>\"$(ls -d '%s/checkpoints/run42%%net/'*30-*)/ema.safetensors\"", root);
	ck_assert_int_eq(system(command), 0);
	job = list();
	ck_assert_uint_eq(job->history.listing->checkpoint_count, 3);
	at = job->history.listing->checkpoints;
	for (uint64_t i = 0; i < 3; i++) {
		ck_assert_uint_eq(at[i].name.version, 3 - i);
		ck_assert_uint_eq(at[i].name.step, 10 * (3 - i));
		ck_assert_uint_eq(at[i].updates, 100 * (3 - i));
		ck_assert_uint_gt(at[i].bytes, BYTES);
		ck_assert_uint_gt(at[i].wall_us, 0);
		ck_assert(at[i].keeps == (i == 2));
		ck_assert(at[i].whole == (i > 0));
	}
	ck_assert_ptr_nonnull(strstr(at[0].reason, "70001 bytes, but manifest.json says 70000"));
	ck_assert_uint_eq(job->history.listing->snapshot_count, 2);
	ck_assert_uint_eq(job->history.listing->snapshots[0].step, 32);
	ck_assert_uint_eq(job->history.listing->snapshots[1].step, 16);
	ck_assert_uint_eq(job->history.listing->snapshots[1].bytes, 3);
	store_job_destroy(job);
}
END_TEST

START_TEST(of_very_many_the_newest_are_listed_and_the_others_counted)
{
	struct store_job *job;

	write_whole(1);
	snprintf(command, sizeof command,
	         "cd '%s/checkpoints/run42%%net' && for i in $(seq 1000 1299); do mkdir $(printf %%020d-%%020d $i $i); done",
	         root);
	ck_assert_int_eq(system(command), 0);
	job = list();
	ck_assert_uint_eq(job->history.listing->checkpoint_count, LISTING_CHECKPOINT_COUNT_MAX);
	ck_assert_uint_eq(job->history.listing->checkpoints_left_out, 301 - LISTING_CHECKPOINT_COUNT_MAX);
	ck_assert_uint_eq(job->history.listing->checkpoints[0].name.step, 1299);
	ck_assert_ptr_nonnull(strstr(job->history.listing->checkpoints[0].reason, "manifest.json is missing"));
	store_job_destroy(job);
}
END_TEST

START_TEST(whichever_call_fails_a_list_is_right_or_a_failure_and_a_mark_is_set_or_not)
{
	int count = 0;

	fault.error = EIO;
	write_whole(1);
	write_whole(2);
	for (int n = 1;; n++) {
		struct store_job *job;

		fault.countdown = n;
		fault.failed_at = NULL;
		job = list();
		fault.countdown = 0;
		if (job) {
			/* A generation that cannot be read is listed as damaged, with the reason. */
			ck_assert_uint_eq(job->history.listing->checkpoint_count, 2);
			for (uint32_t i = 0; i < 2; i++)
				ck_assert(job->history.listing->checkpoints[i].whole || job->history.listing->checkpoints[i].reason[0]);
			store_job_destroy(job);
		}
		if (!fault.failed_at)
			break;
		count++;
	}
	ck_assert_int_gt(count, 20);
	for (int n = 1;; n++) {
		int status;

		fault.countdown = n;
		fault.failed_at = NULL;
		status = mark(10, n % 2, NULL);
		fault.countdown = 0;
		ck_assert(status == 0 || status == -EIO);
		ck_assert_int_eq(look_unharmed(), 2);
		if (!fault.failed_at)
			break;
	}
}
END_TEST

/* ---- two daemons ------------------------------------------------------------------------------------------------- */

static const char ONE[] = "0000000000000001@one", TWO[] = "0000000000000002@two";
static enum { BEFORE_THE_COMMIT, AFTER_THE_COMMIT } suspended;

/* Takes the name as a daemon does that has found its holder silent. */
static void take_over(void)
{
	struct files_place other = place;
	struct store_job *job = job_make(JOB_CLAIM, 0);

	other.holder = TWO;
	job->claim.action = CLAIM_TAKE;
	ck_assert_int_eq(files_claim(&other, job), STATUS_EBUSY);
	job->claim.dead_beat = job->holder.beat;
	ck_assert_int_eq(files_claim(&other, job), 0);
	store_job_destroy(job);
}

static int suspending_rename(int from_directory, const char *from, int to_directory, const char *to)
{
	struct generation_name name;
	const bool commits = generation_name_parse(to, &name);
	int result;

	if (commits && suspended == BEFORE_THE_COMMIT)
		take_over();
	result = renameat(from_directory, from, to_directory, to);
	if (commits && suspended == AFTER_THE_COMMIT)
		take_over();
	return result;
}

START_TEST(a_suspended_daemon_changes_nothing_that_its_successor_may_have_read)
{
	struct files_calls calls = files_system;
	struct files_place own = place;
	struct claim_guard guard;
	struct store_job *job;

	write_whole(1);
	write_whole(2);
	suspended = _i ? AFTER_THE_COMMIT : BEFORE_THE_COMMIT;
	calls.renameat = suspending_rename;
	own.calls = &calls;
	own.holder = ONE;
	job = write_job(3, false);
	ck_assert_int_eq(files_claims_enter(&own, job, &guard), 0);
	files_job_run(&own, job);
	files_claims_leave(&own, job, &guard);
	ck_assert_int_eq(job->status, _i ? 0 : STATUS_EBUSY);
	ck_assert_uint_eq(job->save.thinned.count, 0);
	ck_assert_int_eq(look(), _i ? 3 : 2);
	store_job_destroy(job);
}
END_TEST

static int suspending_file_rename(int from_directory, const char *from, int to_directory, const char *to)
{
	if (from[0] == '.')
		take_over();
	return renameat(from_directory, from, to_directory, to);
}

START_TEST(a_daemon_that_is_suspended_before_a_rename_commits_no_manifest_and_no_snapshot_file)
{
	struct files_calls calls = files_system;
	struct files_place own = place;
	struct claim_guard guard;
	struct store_job *job;

	write_whole(1);
	calls.renameat = suspending_file_rename;
	own.calls = &calls;
	own.holder = ONE;
	job = _i ? job_make(JOB_SNAPSHOT, 1) : facts_job(1, 7);
	if (_i)
		job->snapshots.run.id = average_id;
	ck_assert_int_eq(files_claims_enter(&own, job, &guard), 0);
	files_job_run(&own, job);
	files_claims_leave(&own, job, &guard);
	ck_assert_int_eq(_i ? job->snapshots.items[0].status : job->status, STATUS_EBUSY);
	store_job_destroy(job);
	snprintf(command, sizeof command, "cd %s && ! grep -rq facts . && test -z \"$(find . -name '*.tmp' -o -name '0*.safetensors')\"",
		 root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(each_daemon_has_temporary_names_of_its_own)
{
	struct files_place one = place, two = place;
	char names[2][FILES_TEMPORARY_NAME_BYTES];

	one.holder = ONE;
	two.holder = TWO;
	files_temporary_name(&one, "x", names[0]);
	files_temporary_name(&two, "x", names[1]);
	ck_assert_str_ne(names[0], names[1]);
	ck_assert(files_is_temporary_suffix(names[0] + 2) && files_is_temporary_suffix(".tmp"));
	ck_assert(!files_is_temporary_suffix(".mine.tmp") && !files_is_temporary_suffix(".tmp.mine"));
}
END_TEST

static sem_t woken, released;

static int hanging_open(int directory, const char *name, int flags, mode_t mode)
{
	if (strcmp(name, "checkpoints") == 0) {
		sem_wait(&released);
		sem_post(&released);
	}
	return files_system.openat(directory, name, flags, mode);
}

static void wake(void *context)
{
	sem_post(context);
}

static void job_count(void *context, struct store_job *job)
{
	int *count = context;

	ck_assert_int_eq(job->kind, (*count)++ == 0 ? JOB_CLAIM : JOB_FIND);
	store_job_destroy(job);
}

START_TEST(a_renewal_does_not_wait_for_loads)
{
	enum { LOAD_COUNT = 20 };
	struct files_calls calls = files_system;
	struct store_job *job;
	struct files *files;
	int count = 0;

	calls.openat = hanging_open;
	ck_assert_int_eq(sem_init(&woken, 0, 0) | sem_init(&released, 0, 0), 0);
	ck_assert_int_eq(files_start(root, &calls, wake, &woken, &files), 0);
	files_share(files, ONE, NULL);
	for (int i = 0; i < LOAD_COUNT; i++) {
		job = job_make(JOB_FIND, 1);
		snprintf(job->base, sizeof job->base, "%d", i);
		files_submit(files, job);
	}
	job = job_make(JOB_CLAIM, 0);
	job->claim.action = CLAIM_RENEW;
	files_submit(files, job);
	while (count <= LOAD_COUNT) {
		sem_wait(&woken);
		files_poll(files, job_count, &count);
		sem_post(&released);
	}
	ck_assert(files_stop(files, UINT32_MAX));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("files_generation");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, killed_before_any_call_a_whole_generation_is_there);
	tcase_add_test(tcase, another_manifest_takes_the_place_of_the_one_that_is_there);
	tcase_add_loop_test(tcase, whichever_call_fails_the_manifest_is_the_one_or_the_other, 0, 5);
	tcase_add_test(tcase, killed_before_any_call_the_manifest_is_the_one_or_the_other);
	tcase_add_test(tcase, another_average_of_the_same_name_moves_the_old_one_aside);
	tcase_add_test(tcase, an_average_is_archived_where_the_job_began_whatever_is_mounted_over_it);
	tcase_add_test(tcase, what_is_discarded_is_not_found);
	tcase_add_test(tcase, a_removal_leaves_only_marked_generations);
	tcase_add_test(tcase, what_goes_aside_in_the_same_second_takes_the_next_name);
	tcase_add_test(tcase, names_of_a_second_are_many);
	tcase_add_test(tcase, what_was_abandoned_leaves_nothing);
	tcase_add_test(tcase, a_seek_finds_the_newest_of_a_step_or_before_below_its_bound);
	tcase_add_test(tcase, checkpoints_that_were_unmounted_are_not_taken_for_none);
	tcase_add_test(tcase, a_seek_sets_aside_what_is_damaged_and_says_why_beside_it);
	tcase_add_test(tcase, a_marked_generation_stays_until_the_mark_is_taken_away);
	tcase_add_test(tcase, the_first_after_each_multiple_of_steps_stays);
	tcase_add_test(tcase, the_one_before_the_newest_may_be_written_last);
	tcase_add_test(tcase, steps_that_training_passes_again_stay_as_well);
	tcase_add_test(tcase, a_list_has_all_that_there_is_newest_first);
	tcase_add_test(tcase, of_very_many_the_newest_are_listed_and_the_others_counted);
	tcase_add_test(tcase, whichever_call_fails_a_list_is_right_or_a_failure_and_a_mark_is_set_or_not);
	tcase_add_loop_test(tcase, a_suspended_daemon_changes_nothing_that_its_successor_may_have_read, 0, 2);
	tcase_add_loop_test(tcase, a_daemon_that_is_suspended_before_a_rename_commits_no_manifest_and_no_snapshot_file, 0, 2);
	tcase_add_test(tcase, each_daemon_has_temporary_names_of_its_own);
	tcase_add_test(tcase, a_renewal_does_not_wait_for_loads);
	return run_suite(suite_of(tcase));
}
