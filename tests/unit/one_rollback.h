/*
 * A model that is trained, written to the disk of its host, and taken back to an earlier step: for each test of a file.
 */
#pragma once

#include "tests/unit/disk_generations.h"
#include "tests/unit/disk_model.h"
#include "tests/unit/one_service.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/requests/call.h"

static struct fake_trainer trainer;

static struct disk *disk;

static uint64_t seek_count, fill_count, back_count, back_step; /* orders of the disk, files set aside, and the step that was left */

/* Holds a version that was the newest, with a copy of its bytes: they must not change while it is leased. */
struct reader {
	const struct slot_header *slot;
	uint64_t fence, version;
	uint8_t bytes[FAKE_BLOCK_BYTES];
	uint64_t offset, byte_count;
};

/* Runs a job on the disk, and counts it. */
static inline void job_run(struct store_job *job)
{
	seek_count += job->kind == JOB_FIND;
	fill_count += job->kind == JOB_READ;
	if (job->kind == JOB_REWIND) {
		back_count += job->snapshots.count;
		back_step = job->snapshots.step;
	}
	disk_job_run(job);
}

static inline void start_with(uint64_t slot_count, bool grows)
{
	disk = disk_create();
	disk_use(disk);
	fake_host_init(&host);
	host.settings.grows = grows;
	host.settings.checkpoint_keep_count = 100;
	host.file_do = job_run;
	host.state_dir = "/state";
	host.holds_files = true;
	host.settings.slot_count = slot_count;
	fake_host_start(&host);
	fake_trainer_init(&trainer, &host, "net", fake_manifest(0, 1));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	trainer.profiles[1] = "slow=constant:decay=0.75";
	trainer.profile_count = 2;
	fake_trainer_join(&trainer);
	seek_count = fill_count = back_count = 0;
}

static inline void start(uint64_t slot_count)
{
	start_with(slot_count, false);
}

static inline void setup(void)
{
	start(3);
}

static inline void teardown(void)
{
	fake_host_finish(&host);
	disk_destroy(disk);
}

/* A generation of "net" on disk, or a file in it. */
static inline const char *generation_path(uint64_t step, uint64_t version, const char *file)
{
	static char path[128];
	const struct generation_name name = { step, version };
	char text[GENERATION_NAME_BYTES];

	generation_name_write(&name, text);
	snprintf(path, sizeof path, "/state/checkpoints/net/%s%s", text, file);
	return path;
}

/* Does the oldest order of files. */
static inline void disk_do(void)
{
	ck_assert_uint_gt(host.file_count, 0);
	host.file_status = 0;
	fake_host_write(&host);
	fake_host_settle(&host);
}

static inline void disk_settle(void)
{
	while (host.file_count > 0)
		disk_do();
	fake_host_settle(&host);
}

static inline uint64_t push_ask(uint64_t step, float value)
{
	fake_trainer_fill(&trainer, 0, value);
	return fake_trainer_push(&trainer, step, 0, true);
}

static inline const struct fake_reply *push(uint64_t step, float value)
{
	return fake_host_expect(&host, push_ask(step, value), 0);
}

/* Pushes steps, each with its number as the value. Every `every`-th one is written to disk; 0: none. */
static inline void train(uint64_t first, uint64_t last, uint64_t every)
{
	for (uint64_t step = first; step <= last; step++) {
		ck_assert_str_eq(push(step, (float)step)->outcome, step == 1 ? "started" : "applied");
		if (every > 0 && step % every == 0) {
			uint64_t number = fake_query(&host, OP_CHECKPOINT, "net");

			disk_settle();
			(void)fake_host_expect(&host, number, 0);
		}
	}
}

/* The average after steps 1 to last. */
static inline float expected(uint64_t last)
{
	float average = 1;

	for (uint64_t step = 2; step <= last; step++)
		average = 0.5f * average + 0.5f * (float)step;
	return average;
}

static inline uint64_t rollback_from(uint64_t peer, uint64_t step, bool dry_run)
{
	struct request request = { .operation = OP_ROLLBACK };

	request_set(&request, model, text_of("net"));
	request_set(&request, step, step);
	if (dry_run)
		request_set(&request, dry_run, true);
	return fake_host_ask(&host, peer, &request, NULL, 0);
}

static inline uint64_t rollback(uint64_t step)
{
	return rollback_from(5000, step, false);
}

/* Lets the disk work until the rollback is answered: the abandoned steps are written before it, and its result after it. */
static inline const struct fake_reply *expect_back(uint64_t number, uint64_t step, const char *source)
{
	const struct fake_reply *answer;

	while (!fake_host_answer(&host, number) && host.file_count > 0)
		disk_do();
	answer = fake_host_expect(&host, number, 0);
	ck_assert_uint_eq(answer->reply.step, step);
	ck_assert_msg(text_equal(answer->reply.source, source), "not in %s", source);
	ck_assert_uint_eq(newest()->step, step);
	ck_assert_uint_eq(newest()->version, answer->reply.version);
	ck_assert_uint_eq(newest()->checksum, slot_header_checksum(newest()));
	ck_assert_float_eq(fake_average(&host, "net", "ema"), expected(step));
	ck_assert_uint_eq(net()->facts.step, step);
	ck_assert(!net()->rollback.holds);
	return answer;
}

static inline void reader_open(struct reader *reader, uint64_t peer)
{
	const struct fake_reply *view =
		fake_host_expect(&host, fake_view(&host, peer, "net", NULL, 0, 0), 0);

	reader->slot = (const void *)fake_host_map(&host, view->fd);
	reader->fence = view->reply.fence;
	reader->version = view->reply.version;
	reader->offset = view->reply.region_offset;
	reader->byte_count = view->reply.region_bytes;
	ck_assert_uint_le(reader->byte_count, sizeof reader->bytes);
	memcpy(reader->bytes, (const uint8_t *)reader->slot + reader->offset, reader->byte_count);
}

static inline void reader_check(const struct reader *reader)
{
	ck_assert_uint_eq(reader->slot->fence, reader->fence);
	ck_assert_uint_eq(reader->slot->version, reader->version);
	ck_assert_mem_eq(reader->bytes, (const uint8_t *)reader->slot + reader->offset, reader->byte_count);
}

/* Step 3 is on disk, steps 4 to 6 are in memory, and there is one profile more. */
static inline void profile_added(void)
{
	static const char *const more[] = { "more=constant:decay=0.1", NULL };

	train(1, 3, 3);
	train(4, 6, 0);
	(void)fake_host_expect(&host, fake_profiles_set(&host, "net", more, 1000), 0);
}
