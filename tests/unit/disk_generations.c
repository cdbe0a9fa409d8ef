/*
 * Jobs, and the loop of recovery. See disk_generations.h.
 */
#include "tests/unit/disk_generations.h"

#include <check.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/average_id.h"
#include "daemon/io/store/files.h"
#include "proto/wire/layout.h"
#include "tests/unit/disk_model.h"

enum { FILE_COUNT = 2, BYTES_MAX = 1300, TEXT_BYTES_MAX = 100 };

static const char *const profiles[FILE_COUNT] = { "ema", "slow" };
static const uint64_t byte_counts[FILE_COUNT] = { BYTES_MAX, 700 };

static atomic_bool abandons;
static struct reason sentence;
static bool may_found = true;

const struct files_place disk_place = {
	.state_dir = "/state",
	.calls = &disk_calls,
	.abandons = &abandons,
	.space_hint = "; make room",
};

void disk_job_run(struct store_job *job)
{
	files_job_run(&disk_place, job);
}

void generation_founds(bool founds)
{
	may_found = founds;
}

const char *generation_sentence(void)
{
	return sentence.text;
}

static void image_fill(uint64_t serial, int file, uint8_t *image)
{
	uint64_t mixed = serial % DISK_FACTS * 2 + (uint64_t)file;

	for (uint64_t i = 0; i < byte_counts[file]; i++) {
		mixed = mixed * 6364136223846793005U + 1442695040888963407U;
		image[i] = (uint8_t)(mixed >> 56);
	}
	/* The manifests here are no real ones, so the header has to show that the file is emad's. */
	memset(image, 0, 8);
	image[0] = (uint8_t)sprintf((char *)image + 8, "{\"emad.profile\":\"%s\"}", profiles[file]);
}

static struct store_job *job_make(enum job_kind kind, const char *directory)
{
	char name[MODEL_NAME_BYTES_MAX + 1] = "";
	struct store_job *job;

	(void)generation_directory_parse(directory, name);
	job = store_job_create(kind, name, NULL);
	ck_assert_ptr_nonnull(job);
	job->wall_us = 1790000000000000;
	return job;
}

static struct store_file file_of(int index, uint8_t *bytes, uint64_t checksum)
{
	struct store_file file = { .bytes = bytes, .byte_count = byte_counts[index], .checksum = checksum };

	strcpy(file.profile, profiles[index]);
	return file;
}

static int job_run(struct store_job *job)
{
	files_job_run(&disk_place, job);
	ck_assert(job->status == 0 || job->reason.text[0]);
	sentence = job->reason;
	return job->status;
}

static int job_run_once(struct store_job *job)
{
	const int status = job_run(job);

	store_job_destroy(job);
	return status;
}

static int put(enum save_as as, const char *directory, const struct generation_name *name, uint64_t serial, bool is_first)
{
	struct store_job *job = job_make(JOB_SAVE, directory);
	struct job_save *save = &job->save;
	uint8_t images[FILE_COUNT][BYTES_MAX];

	save->as = as;
	save->name = *name;
	save->run.id = GIVEN_UP_ANY;
	save->is_first = is_first;
	save->creates_root = may_found;
	save->keep_count = GENERATION_COUNT_MIN;
	save->manifest = malloc(TEXT_BYTES_MAX + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(save->manifest);
	save->manifest_bytes = (size_t)snprintf(save->manifest, TEXT_BYTES_MAX, "{\"serial\":%lu", (unsigned long)serial);
	for (int i = 0; i < FILE_COUNT; i++) {
		image_fill(serial, i, images[i]);
		save->files[save->file_count++] = file_of(i, images[i], layout_checksum(images[i], byte_counts[i]));
	}
	return job_run_once(job);
}

int generation_put(const char *directory, const struct generation_name *name, uint64_t serial, bool starts)
{
	return put(SAVE_CHECKPOINT, directory, name, serial, starts);
}

int generation_facts_put(const char *directory, const struct generation_name *name, uint64_t serial)
{
	return put(SAVE_MANIFEST, directory, name, serial, false);
}

int generation_take(enum job_kind kind, const char *directory, const struct generation_name *name)
{
	struct store_job *job = job_make(kind, directory);

	if (kind == JOB_QUARANTINE)
		job->checkpoint = *name;
	return job_run_once(job);
}

/* Reads the serial number of a manifest, and the checksums that it has for its files. */
static uint64_t manifest_read(const struct job_find *find, uint64_t ret_checksums[FILE_COUNT])
{
	char *text = strndup(find->manifest, find->manifest_bytes), *at = text;
	unsigned long serial, checksum;

	ck_assert_int_eq(sscanf(text, "{\"serial\":%lu,", &serial), 1);
	for (int i = 0; i < FILE_COUNT; i++) {
		at = strstr(at + 1, "\"xxh3\":");
		ck_assert_ptr_nonnull(at);
		ck_assert_int_eq(sscanf(at, "\"xxh3\":\"%lx\"", &checksum), 1);
		ret_checksums[i] = checksum;
	}
	free(text);
	return serial;
}

/* Whether the generation that was found is whole. */
static bool is_filled(const struct store_job *job, struct found *found)
{
	uint8_t targets[FILE_COUNT][BYTES_MAX] = { 0 }, expected[BYTES_MAX];
	struct store_job *read = job_make(JOB_READ, job->directory);
	uint64_t checksums[FILE_COUNT], serial = manifest_read(&job->find, checksums);
	int status;

	read->read.name = job->find.name;
	for (int i = 0; i < FILE_COUNT; i++)
		read->read.files[read->read.file_count++] = file_of(i, targets[i], checksums[i]);
	status = job_run_once(read);
	if (status != 0) {
		found->status = found->status ? found->status : status;
		found->count_bad += status == STATUS_ECORRUPT;
		return false;
	}
	for (int i = 0; i < FILE_COUNT; i++) {
		image_fill(serial, i, expected);
		ck_assert_mem_eq(targets[i], expected, byte_counts[i]);
	}
	found->serial = serial;
	found->name = job->find.name;
	return true;
}

/* Whether a directory is among those of all models. */
static bool is_listed(const char *directory, struct found *found)
{
	struct store_job *job = job_make(JOB_SCAN, "");
	bool is_there = false;

	found->status = job_run(job);
	for (size_t i = 0; found->status == 0 && i < job->scan.count; i++)
		is_there |= strcmp(job->scan.names[i], directory) == 0;
	store_job_destroy(job);
	return is_there;
}

struct found generation_look_for(const char *directory)
{
	struct generation_name bound = { UINT64_MAX, UINT64_MAX };
	struct found found = { 0 };
	bool goes_on = is_listed(directory, &found);

	/* The search goes on after a generation that cannot be read, but not after a failure of its own. */
	while (goes_on && found.serial == 0) {
		struct store_job *job = job_make(JOB_FIND, directory);
		int status;

		job->find = (struct job_find){ .name = bound, .step_max = UINT64_MAX, .expects_root = true };
		status = job_run(job);
		if (status != 0) {
			found.status = found.status ? found.status : status;
			found.count_bad += status == STATUS_ECORRUPT;
		} else if (job->find.manifest) {
			(void)is_filled(job, &found);
		}
		goes_on = (status != 0 || job->find.manifest) && generation_compare(&job->find.name, &bound) != 0;
		bound = job->find.name;
		store_job_destroy(job);
	}
	return found;
}
