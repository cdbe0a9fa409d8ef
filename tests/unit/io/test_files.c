/*
 * Files on a real disk: whole or not there, whatever call fails; nothing outside of the state directory; and the loop
 * gets every job back.
 */
#include "daemon/io/store/files.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

#include "daemon/core/common/retention.h"
#include "proto/format/generation.h"
#include "tests/directory_remove.h"
#include "tests/run_suite.h"
#include "tests/unit/faulty_files.h"

enum { BYTES = 300000, CALL_COUNT = 16 };

static char root[] = "/tmp/emad-test-files-XXXXXX";
static char state_dir[80];
static uint8_t *image;
static struct files *files;
static sem_t woken;
static struct store_job *written[16];
static int written_count;

/* ---- the way there and back -------------------------------------------------------------------------------------- */

static void wake(void *context)
{
	(void)context;
	sem_post(&woken);
}

static void take(void *context, struct store_job *job)
{
	(void)context;
	inventory_finish(&job->directories);
	written[written_count++] = job;
}

static void setup(void)
{
	strcpy(root, "/tmp/emad-test-files-XXXXXX");
	ck_assert_ptr_nonnull(mkdtemp(root));
	snprintf(state_dir, sizeof state_dir, "%s/state", root);
	image = malloc(BYTES);
	ck_assert_ptr_nonnull(image);
	for (int i = 0; i < BYTES; i++)
		image[i] = (uint8_t)((uint32_t)i * 2654435761U >> 24);
	memset(&fault, 0, sizeof fault);
	written_count = 0;
	ck_assert_int_eq(sem_init(&woken, 0, 0) | sem_init(&fault.held, 0, 0) | sem_init(&fault.released, 0, 0), 0);
	ck_assert_int_eq(files_start(state_dir, &faulty_files, wake, NULL, &files), 0);
}

static int fd_count(void)
{
	DIR *directory = opendir("/proc/self/fd");
	int count = 0;

	ck_assert_ptr_nonnull(directory);
	while (readdir(directory))
		count++;
	closedir(directory);
	return count;
}

static void teardown(void)
{
	ck_assert(files_stop(files, UINT32_MAX));
	directory_remove(root);
	free(image);
	sem_destroy(&woken);
	sem_destroy(&fault.held);
	sem_destroy(&fault.released);
}

static void item_init(struct snapshot_file *item, const char *profile)
{
	*item = (struct snapshot_file){ .file = { .bytes = image, .byte_count = BYTES }, .interval = 10, .status = 4711 };
	strcpy(item->file.profile, profile);
}

static void kind_init(struct store_job *job, enum job_kind kind, const char *model, size_t model_bytes)
{
	memset(job, 0, sizeof *job);
	job->kind = kind;
	job->wall_us = 1790000000 * UINT64_C(1000000);
	memcpy(job->name, model, model_bytes);
	strcpy(job->base, job->name);
	generation_directory_write(job->name, job->directory);
}

/* directory: "MODEL/PROFILE", below "snapshots" like all paths of these tests. */
static void job_init(struct store_job *job, const char *directory, uint64_t step)
{
	const char *slash = strrchr(directory, '/');

	kind_init(job, JOB_SNAPSHOT, directory, (size_t)(slash - directory));
	job->snapshots.step = step;
	job->snapshots.count = 1;
	item_init(&job->snapshots.items[0], slash + 1);
}

static void await(int count)
{
	while (written_count < count) {
		sem_wait(&woken);
		files_poll(files, take, NULL);
	}
}

static int job_run(struct store_job *job)
{
	int before = written_count;

	files_submit(files, job);
	await(before + 1);
	ck_assert_ptr_eq(written[before], job);
	written_count = 0;
	return job->snapshots.items[0].status;
}

static int write_step(const char *directory, uint64_t step)
{
	struct store_job job;

	job_init(&job, directory, step);
	return job_run(&job);
}

/* The names of a directory below "snapshots", in order and divided by blanks; "-" when it is not there. */
static const char *names(const char *directory)
{
	static char text[2000];
	struct dirent **entries;
	char path[300];
	int count;

	snprintf(path, sizeof path, "%s/snapshots/%s", state_dir, directory);
	count = scandir(path, &entries, NULL, alphasort);
	text[0] = '\0';
	if (count < 0)
		return "-";
	for (int i = 0; i < count; i++) {
		size_t used = strlen(text);
		uint64_t step;

		if (retention_name_parse(entries[i]->d_name, &step))
			snprintf(text + used, sizeof text - used, "%s%" PRIu64, used ? " " : "", step);
		else if (strcmp(entries[i]->d_name, ".") != 0 && strcmp(entries[i]->d_name, "..") != 0)
			snprintf(text + used, sizeof text - used, "%s%s", used ? " " : "", entries[i]->d_name);
		free(entries[i]);
	}
	free(entries);
	return text;
}

/* Asserts that the file of that step is there to the last byte. */
static void file_check(const char *directory, uint64_t step)
{
	static uint8_t bytes[BYTES + 1];
	char name[RETENTION_NAME_BYTES], path[400];
	FILE *file;

	retention_name_write(step, name);
	snprintf(path, sizeof path, "%s/snapshots/%s/%s", state_dir, directory, name);
	file = fopen(path, "re");
	ck_assert_msg(file != NULL, "%s", path);
	ck_assert_uint_eq(fread(bytes, 1, sizeof bytes, file), BYTES);
	ck_assert_int_eq(memcmp(bytes, image, BYTES), 0);
	fclose(file);
}

static void file_plant(const char *directory, const char *name)
{
	char path[400];
	int fd;

	snprintf(path, sizeof path, "%s/snapshots/%s/%s", state_dir, directory, name);
	fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
	ck_assert_int_ge(fd, 0);
	close(fd);
}

static void link_plant(const char *target, const char *path)
{
	char whole[400];

	snprintf(whole, sizeof whole, "%s/snapshots/%s", state_dir, path);
	ck_assert_int_eq(symlink(target, whole), 0);
}

static void directory_plant(const char *path)
{
	char whole[400];

	if (!*path)
		ck_assert_int_eq(mkdir(state_dir, 0700), 0);
	snprintf(whole, sizeof whole, "%s/snapshots/%s", state_dir, path);
	ck_assert_int_eq(mkdir(whole, 0700), 0);
}

/* ---- what is written --------------------------------------------------------------------------------------------- */

START_TEST(a_file_is_whole_and_its_directories_are_made)
{
	ck_assert_int_eq(write_step("run42/net/ema", 16), 0);
	ck_assert_str_eq(names("run42/net/ema"), "16");
	file_check("run42/net/ema", 16);
	/* Synchronised are the state directory and "checkpoints", four more directories, the file, and the directory that names it. */
	ck_assert_int_eq(fault.fsync_count, 8);
	ck_assert_int_eq(write_step("run42/net/ema", 32), 0);
	ck_assert_str_eq(names("run42/net/ema"), "16 32");
	/* The directories are synchronised again: the process that made them may have died before it did so. */
	ck_assert_int_eq(fault.fsync_count, 15);
}
END_TEST

START_TEST(a_file_of_the_same_step_is_replaced)
{
	ck_assert_int_eq(write_step("a/b", 16), 0);
	image[5] ^= 1;
	ck_assert_int_eq(write_step("a/b", 16), 0);
	ck_assert_str_eq(names("a/b"), "16");
	file_check("a/b", 16);
}
END_TEST

START_TEST(writes_that_are_cut_short_or_interrupted_go_on)
{
	fault.chunk_bytes_max = 777;
	fault.countdown = 200;
	fault.only = "write";
	fault.error = EINTR;
	ck_assert_int_eq(write_step("a/b", 16), 0);
	ck_assert_str_eq(fault.failed_at, "write");
	ck_assert_int_eq(fault.write_count, (BYTES + 776) / 777 + 1);
	file_check("a/b", 16);
}
END_TEST

START_TEST(several_files_of_a_job_fail_each_for_itself)
{
	struct store_job job;

	job_init(&job, "a/b", 16);
	job.snapshots.count = 3;
	item_init(&job.snapshots.items[1], "c");
	item_init(&job.snapshots.items[2], "d");
	fault.countdown = 2;
	fault.only = "write";
	fault.error = ENOSPC;
	ck_assert_int_eq(job_run(&job), 0);
	ck_assert_int_eq(job.snapshots.items[1].status, -ENOSPC);
	ck_assert_ptr_nonnull(strstr(job.snapshots.items[1].reason.text, "No space left"));
	ck_assert_int_eq(job.snapshots.items[2].status, 0);
	ck_assert_str_eq(names("a/b"), "16");
	ck_assert_str_eq(names("a/c"), "");
	ck_assert_str_eq(names("a/d"), "16");
}
END_TEST

/* Lets each call fail in turn: there is a whole file or none, no descriptor is lost, and the next job succeeds. */
static void fail_everywhere(int error, bool starts)
{
	char seen[CALL_COUNT][16] = { "" };
	int seen_count = 0, failures = 0, descriptors = fd_count();

	for (int n = 1;; n++) {
		struct store_job job;
		char directory[40];
		bool known = false;
		int status;

		snprintf(directory, sizeof directory, "run%d-%d/net/ema", error, n);
		ck_assert_int_eq(write_step(directory, 10), 0);
		ck_assert_int_eq(write_step(directory, 20), 0);
		file_plant(directory, ".00000000000000000015.safetensors.tmp");
		job_init(&job, directory, 30);
		job.snapshots.items[0].is_first = starts;
		job.snapshots.items[0].keep_count = 2;
		fault.countdown = n;
		fault.error = error;
		fault.failed_at = NULL;
		fault.fsync_count = 0;
		status = job_run(&job);
		if (!fault.failed_at) {
			ck_assert_int_eq(status, 0);
			fault.countdown = 0;
			break;
		}
		ck_assert_int_eq(fd_count(), descriptors);
		for (int i = 0; i < seen_count; i++)
			known = known || strcmp(seen[i], fault.failed_at) == 0;
		if (!known)
			strcpy(seen[seen_count++], fault.failed_at);
		failures += status != 0;
		if (status == 0) {
			file_check(directory, 30);
		} else {
			ck_assert_int_eq(status, -error);
			ck_assert_ptr_nonnull(strstr(job.snapshots.items[0].reason.text, strerror(error)));
			ck_assert_ptr_null(strstr(names(directory), "30.safetensors"));
			ck_assert_ptr_null(strstr(names(directory), " 30"));
		}
		/* After a failed fsync the file is given up, because a second fsync might succeed wrongly. */
		if (strcmp(fault.failed_at, "fsync") == 0)
			ck_assert_int_eq(fault.fsync_count, fault.fsync_failed);
		ck_assert_int_eq(write_step(directory, 40), 0);
		file_check(directory, 40);
		ck_assert_ptr_null(strstr(names(directory), "tmp"));
	}
	ck_assert_int_ge(failures, 12);
	ck_assert_int_ge(seen_count, 10);
}

START_TEST(any_call_may_fail)
{
	static const int errors[] = { ENOSPC, EIO, EROFS, EACCES, EDQUOT, ENOMEM };

	fail_everywhere(errors[_i], _i % 2 == 1);
}
END_TEST

START_TEST(a_failed_synchronisation_leaves_nothing_and_is_not_repeated)
{
	ck_assert_int_eq(write_step("a/b", 10), 0);
	/* The first four calls of fsync are for the directories on the way. */
	for (int n = 5; n <= 6; n++) {
		int writes = fault.write_count;

		fault.only = "fsync";
		fault.countdown = n;
		fault.error = EIO;
		fault.fsync_count = 0;
		ck_assert_int_eq(write_step("a/b", 20), -EIO);
		ck_assert_int_eq(fault.fsync_count, n);
		ck_assert_int_eq(fault.write_count, writes + 1);
		ck_assert_str_eq(names("a/b"), "10");
	}
	ck_assert_int_eq(write_step("a/b", 30), 0);
	ck_assert_str_eq(names("a/b"), "10 30");
}
END_TEST

START_TEST(what_a_crash_left_goes_when_its_directory_is_written_to)
{
	ck_assert_int_eq(write_step("a/b", 10), 0);
	file_plant("a/b", ".00000000000000000020.safetensors.tmp");
	file_plant("a/b", ".00000000000000000020.safetensors.tmp.mine");
	file_plant("a/b", "notes.txt");
	ck_assert_int_eq(write_step("a/b", 20), 0);
	ck_assert_str_eq(names("a/b"), ".00000000000000000020.safetensors.tmp.mine 10 20 notes.txt");
}
END_TEST

/* ---- what is there already --------------------------------------------------------------------------------------- */

START_TEST(files_are_thinned)
{
	for (uint64_t step = 10; step <= 90; step += 10) {
		struct store_job job;

		job_init(&job, "a/b", step);
		job.snapshots.items[0].keep_count = 8;
		ck_assert_int_eq(job_run(&job), 0);
		ck_assert_str_eq(job.snapshots.items[0].reason.text, "");
	}
	ck_assert_str_eq(names("a/b"), "10 20 40 60 80 90");
}
END_TEST

START_TEST(a_file_that_cannot_be_thinned_is_told_beside_one_that_is_there)
{
	struct store_job job;

	ck_assert_int_eq(write_step("a/b", 10), 0);
	ck_assert_int_eq(write_step("a/b", 20), 0);
	job_init(&job, "a/b", 30);
	job.snapshots.items[0].keep_count = 2;
	fault.only = "unlinkat";
	fault.countdown = 1;
	fault.error = EIO;
	ck_assert_int_eq(job_run(&job), 0);
	ck_assert_ptr_nonnull(strstr(job.snapshots.items[0].reason.text, "cannot delete the old EMA snapshot"));
	ck_assert_str_eq(names("a/b"), "10 20 30");
}
END_TEST

START_TEST(another_average_starts_in_an_empty_directory)
{
	struct store_job job;

	ck_assert_int_eq(write_step("run/net/ema", 10), 0);
	ck_assert_int_eq(write_step("run/net/ema", 500), 0);
	/* A model of the name "run/net/ema" would have its profiles here. */
	ck_assert_int_eq(write_step("run/net/ema/long", 7), 0);
	job_init(&job, "run/net/ema", 20);
	job.snapshots.items[0].is_first = true;
	ck_assert_int_eq(job_run(&job), 0);
	ck_assert_str_eq(names("run/net/ema"), "20 long");
	ck_assert_str_eq(names("run/net/ema/long"), "7");
	ck_assert_str_eq(names("run/net"), "ema ema.old-1790000000");
	ck_assert_str_eq(names("run/net/ema.old-1790000000"), "10 500");
}
END_TEST

START_TEST(an_empty_directory_is_not_moved_aside)
{
	struct store_job job;

	job_init(&job, "run/net/ema", 20);
	job.snapshots.items[0].is_first = true;
	ck_assert_int_eq(job_run(&job), 0);
	ck_assert_str_eq(names("run/net"), "ema");
}
END_TEST

START_TEST(steps_that_were_taken_back_go_aside)
{
	for (uint64_t step = 10; step <= 50; step += 10)
		ck_assert_int_eq(write_step("a/ema", step), 0);
	ck_assert_int_eq(write_step("a/ema", 30), 0);
	ck_assert_str_eq(names("a/ema"), "10 20 30");
	ck_assert_str_eq(names("a/ema.old-1790000000"), "40 50");
}
END_TEST

START_TEST(a_thousand_files_are_listed_and_thinned)
{
	struct store_job job;
	char name[RETENTION_NAME_BYTES];

	ck_assert_int_eq(write_step("a/ema", 10), 0);
	for (uint64_t step = 20; step <= 10000; step += 10) {
		retention_name_write(step, name);
		file_plant("a/ema", name);
	}
	job_init(&job, "a/ema", 10010);
	job.snapshots.items[0].keep_count = 4;
	ck_assert_int_eq(job_run(&job), 0);
	ck_assert_str_eq(names("a/ema"), "10 5120 10010");
}
END_TEST

/* ---- whose directories ------------------------------------------------------------------------------------------- */

START_TEST(no_link_leads_out_of_the_state_directory)
{
	static const char *const places[] = { "a", "a/b", "a/b/c" };

	directory_plant("");
	for (size_t i = 0; i < sizeof places / sizeof places[0]; i++) {
		struct store_job job;
		char path[200];

		link_plant(root, places[i]);
		job_init(&job, "a/b/c", 10);
		ck_assert_int_eq(job_run(&job), -ENOTDIR);
		ck_assert_ptr_nonnull(strstr(job.snapshots.items[0].reason.text, "a link or a file"));
		snprintf(path, sizeof path, "%s/snapshots/%s", state_dir, places[i]);
		ck_assert_int_eq(unlink(path), 0);
		directory_plant(places[i]);
	}
	ck_assert_int_eq(write_step("a/b/c", 10), 0);
}
END_TEST

START_TEST(a_planted_temporary_link_is_not_followed)
{
	char target[100];

	snprintf(target, sizeof target, "%s/victim", root);
	ck_assert_int_eq(write_step("a/b", 10), 0);
	link_plant(target, "a/b/.00000000000000000020.safetensors.tmp");
	link_plant(target, "a/b/00000000000000000020.safetensors");
	ck_assert_int_eq(write_step("a/b", 20), 0);
	ck_assert_int_eq(access(target, F_OK), -1);
	file_check("a/b", 20);
}
END_TEST

START_TEST(a_directory_of_somebody_else_is_refused)
{
	char path[200];

	if (geteuid() != 0) {
		test_skip("only root can give a directory away");
		return;
	}
	directory_plant("");
	directory_plant("a");
	snprintf(path, sizeof path, "%s/snapshots/a", state_dir);
	ck_assert_int_eq(chown(path, 65534, 65534), 0);
	ck_assert_int_eq(write_step("a/b", 10), -EPERM);
	ck_assert_str_eq(names("a"), "");
}
END_TEST

START_TEST(the_state_directory_itself_may_be_a_link)
{
	char target[200];

	snprintf(target, sizeof target, "%s/private", root);
	ck_assert_int_eq(mkdir(target, 0700), 0);
	ck_assert_int_eq(symlink(target, state_dir), 0);
	ck_assert_int_eq(write_step("a/b", 10), 0);
	file_check("a/b", 10);
}
END_TEST

static struct {
	int error, count;
} guard;

static int claim(void *context, struct reason *reason)
{
	ck_assert_ptr_eq(context, &guard);
	guard.count++;
	return reason_set(reason, guard.error, "used by another emad, pid 4711");
}

START_TEST(every_job_asks_whose_the_state_directory_is)
{
	struct store_job job;

	guard.error = guard.count = 0;
	files_guard(files, claim, &guard);
	ck_assert_int_eq(write_step("a/b", 10), 0);
	ck_assert_int_gt(guard.count, 0);
	guard.error = -EEXIST;
	job_init(&job, "a/b", 20);
	ck_assert_int_eq(job_run(&job), -EBUSY);
	ck_assert_ptr_nonnull(strstr(job.snapshots.items[0].reason.text, "pid 4711"));
	ck_assert_str_eq(names("a/b"), "10");
	/* If the disk has no room for a lock, the file is written all the same. */
	guard.error = -ENOSPC;
	guard.count = 0;
	ck_assert_int_eq(write_step("a/b", 30), 0);
	ck_assert_int_gt(guard.count, 0);
}
END_TEST

/* ---- the end ----------------------------------------------------------------------------------------------------- */

START_TEST(what_is_under_way_is_finished_and_nothing_new_begins)
{
	struct store_job first, second;

	job_init(&first, "a/b", 10);
	job_init(&second, "a/c", 10);
	fault.hold = 1;
	files_submit(files, &first);
	files_submit(files, &second);
	sem_wait(&fault.held);
	files_drain(files);
	sem_post(&fault.released);
	await(2);
	ck_assert_int_eq(first.snapshots.items[0].status, 0);
	ck_assert_int_eq(second.snapshots.items[0].status, STATUS_ESHUTDOWN);
	file_check("a/b", 10);
	ck_assert_str_eq(names("a"), "b");
}
END_TEST

static ssize_t held_write(int fd, const void *bytes, size_t count)
{
	sem_post(&fault.held);
	sem_wait(&fault.released);
	return files_system.write(fd, bytes, count);
}

/* Makes the job of a checkpoint that has only a manifest, which is enough here. */
static void checkpoint_init(struct store_job *job, const char *model, uint64_t version)
{
	struct job_save *save = &job->save;

	kind_init(job, JOB_SAVE, model, strlen(model));
	save->name = (struct generation_name){ version, version };
	save->run.id = 1 << 16;
	save->is_first = version == 1;
	save->creates_root = true;
	save->keep_count = 2;
	save->manifest = malloc(256 + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(save->manifest);
	save->manifest_bytes = (size_t)snprintf(save->manifest, 256, "{\"format\":1,\"model\":\"%s\",\"version\":%d,\"step\":%d,"
	                                     "\"updates\":1,\"published_us\":5,\"average_id\":65536,\"tensors\":[]", model,
	                                     (int)version, (int)version);
}

/* Each write waits until three are under way: if models waited for each other, this would never end. */
START_TEST(where_all_wait_several_models_are_written_at_once_and_each_in_its_order)
{
	static const char *const models[] = { "a", "b", "a", "c" };
	struct files_calls slow = files_system;
	struct store_job jobs[4];
	char path[200];

	ck_assert(files_stop(files, UINT32_MAX));
	slow.write = held_write;
	ck_assert_int_eq(files_start(state_dir, &slow, wake, NULL, &files), 0);
	files_drain(files);
	for (int i = 0; i < 4; i++)
		checkpoint_init(&jobs[i], models[i], i == 2 ? 2 : 1);
	for (int i = 0; i < 4; i++)
		files_submit(files, &jobs[i]);
	for (int i = 0; i < 3; i++)
		sem_wait(&fault.held);
	/* The second checkpoint of "a" waits for the first. */
	ck_assert_int_eq(sem_trywait(&fault.held), -1);
	for (int i = 0; i < 100; i++)
		sem_post(&fault.released);
	await(4);
	for (int i = 0; i < 4; i++) {
		ck_assert_msg(jobs[i].status == 0, "%s", jobs[i].reason.text);
		free(jobs[i].save.manifest);
	}
	ck_assert_int_eq(write_step("d/ema", 1), STATUS_ESHUTDOWN);
	snprintf(path, sizeof path, "%s/snapshots", state_dir);
	ck_assert_int_eq(mkdir(path, 0700), 0);
	ck_assert_str_eq(names("../checkpoints"), "a b c");
	ck_assert(files_stop(files, UINT32_MAX));
	ck_assert_int_eq(files_start(state_dir, &faulty_files, wake, NULL, &files), 0);
}
END_TEST

/* Only the first thread writes, and it hangs in a checkpoint of "a". */
START_TEST(an_urgent_job_passes_other_names_but_never_its_own)
{
	struct store_job jobs[3];

	checkpoint_init(&jobs[0], "a", 1);
	checkpoint_init(&jobs[1], "b", 1);
	kind_init(&jobs[2], JOB_MARK, "b", 1);
	jobs[2].mark = (struct job_mark){ .step = 1, .keep = true };
	fault.hold = 1;
	files_submit(files, &jobs[0]);
	sem_wait(&fault.held);
	fault.hold = 0;
	files_submit(files, &jobs[1]);
	files_submit(files, &jobs[2]);
	await(2);
	ck_assert_ptr_eq(written[0], &jobs[1]);
	ck_assert_ptr_eq(written[1], &jobs[2]);
	ck_assert_int_eq(jobs[2].status, 0);
	sem_post(&fault.released);
	await(3);
	free(jobs[0].save.manifest);
	free(jobs[1].save.manifest);
}
END_TEST

/* Lets the held write go on once the process's first thread has set *is_stopping and sleeps. */
static void *release_for_stop(void *is_stopping)
{
	char state = 'R';

	while (state != 'S') {
		FILE *stat = atomic_load((atomic_bool *)is_stopping) ? fopen("/proc/self/stat", "re") : NULL;

		if (stat && fscanf(stat, "%*d (%*[^)]) %c", &state) != 1)
			abort();
		if (stat)
			fclose(stat);
		usleep(1000);
	}
	sem_post(&fault.released);
	return NULL;
}

/* Tells the thread to stop while it is inside a write, then lets it go on and waits for its end. The job does not come back. */
static void stop_in_write(struct store_job *job)
{
	atomic_bool is_stopping = false;
	pthread_t releaser;

	fault.hold = 1;
	files_submit(files, job);
	sem_wait(&fault.held);
	ck_assert(!files_stop(files, 50));
	fault.hold = 0;
	/* A thread that nobody waits for frees its queue when it ends, so the second wait must have begun by then. */
	ck_assert_int_eq(pthread_create(&releaser, NULL, release_for_stop, &is_stopping), 0);
	atomic_store(&is_stopping, true);
	ck_assert(files_stop(files, UINT32_MAX));
	pthread_join(releaser, NULL);
	inventory_finish(&job->directories);
	ck_assert_int_eq(files_start(state_dir, &faulty_files, wake, NULL, &files), 0);
}

START_TEST(a_file_that_cannot_be_finished_is_removed)
{
	struct store_job job;

	ck_assert_int_eq(write_step("a/b", 10), 0);
	job_init(&job, "a/b", 20);
	fault.chunk_bytes_max = 1000;
	stop_in_write(&job);
	ck_assert_int_eq(job.snapshots.items[0].status, STATUS_ESHUTDOWN);
	ck_assert_str_eq(names("a/b"), "10");
}
END_TEST

START_TEST(a_disk_that_hangs_does_not_hold_the_end)
{
	struct store_job job;

	job_init(&job, "a/b", 10);
	stop_in_write(&job);
	ck_assert_int_eq(fault.write_count, 1);
	/* The thread came back when nobody waited for it any more. */
	ck_assert_int_eq(sem_trywait(&woken), -1);
}
END_TEST

/* At this limit the file would take hours. The job and the thread must end at once. */
START_TEST(a_limit_does_not_hold_the_end)
{
	struct store_job job;

	files_limit(files, 4096);
	job_init(&job, "a/b", 10);
	files_submit(files, &job);
	while (fault.write_count < 2)
		usleep(1000);
	files_drain(files);
	await(1);
	ck_assert_int_eq(job.snapshots.items[0].status, 0);
	file_check("a/b", 10);

	ck_assert(files_stop(files, UINT32_MAX));
	ck_assert_int_eq(files_start(state_dir, &faulty_files, wake, NULL, &files), 0);
	files_limit(files, 4096);
	job_init(&job, "a/b", 20);
	fault.write_count = 0;
	files_submit(files, &job);
	while (fault.write_count < 2)
		usleep(1000);
	ck_assert(files_stop(files, UINT32_MAX));
	inventory_finish(&job.directories);
	ck_assert_int_eq(job.snapshots.items[0].status, STATUS_ESHUTDOWN);
	ck_assert_str_eq(names("a/b"), "10");
	ck_assert_int_eq(files_start(state_dir, &faulty_files, wake, NULL, &files), 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("files");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, a_file_is_whole_and_its_directories_are_made);
	tcase_add_test(tcase, a_file_of_the_same_step_is_replaced);
	tcase_add_test(tcase, writes_that_are_cut_short_or_interrupted_go_on);
	tcase_add_test(tcase, several_files_of_a_job_fail_each_for_itself);
	tcase_add_loop_test(tcase, any_call_may_fail, 0, 6);
	tcase_add_test(tcase, a_failed_synchronisation_leaves_nothing_and_is_not_repeated);
	tcase_add_test(tcase, what_a_crash_left_goes_when_its_directory_is_written_to);
	tcase_add_test(tcase, files_are_thinned);
	tcase_add_test(tcase, a_file_that_cannot_be_thinned_is_told_beside_one_that_is_there);
	tcase_add_test(tcase, another_average_starts_in_an_empty_directory);
	tcase_add_test(tcase, an_empty_directory_is_not_moved_aside);
	tcase_add_test(tcase, steps_that_were_taken_back_go_aside);
	tcase_add_test(tcase, a_thousand_files_are_listed_and_thinned);
	tcase_add_test(tcase, no_link_leads_out_of_the_state_directory);
	tcase_add_test(tcase, a_planted_temporary_link_is_not_followed);
	tcase_add_test(tcase, a_directory_of_somebody_else_is_refused);
	tcase_add_test(tcase, the_state_directory_itself_may_be_a_link);
	tcase_add_test(tcase, every_job_asks_whose_the_state_directory_is);
	tcase_add_test(tcase, what_is_under_way_is_finished_and_nothing_new_begins);
	tcase_add_test(tcase, where_all_wait_several_models_are_written_at_once_and_each_in_its_order);
	tcase_add_test(tcase, an_urgent_job_passes_other_names_but_never_its_own);
	tcase_add_test(tcase, a_file_that_cannot_be_finished_is_removed);
	tcase_add_test(tcase, a_disk_that_hangs_does_not_hold_the_end);
	tcase_add_test(tcase, a_limit_does_not_hold_the_end);
	return run_suite(suite_of(tcase));
}
