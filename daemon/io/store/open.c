/*
 * Finds the newest checkpoint, and verifies its files without keeping them in memory. See open.h.
 */
#include "daemon/io/store/open.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "daemon/core/model/generation_text.h"
#include "daemon/core/store/read_policy.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/recovery.h"
#include "proto/format/image.h"
#include "proto/format/safetensors.h"

enum { CHECKED_US = 60 * 1000 * 1000 }; /* after so long a file is verified again, although nobody has changed it */

static bool is_same(const struct checked_file *known, const struct checked_file *file)
{
	return known->facts.st_dev == file->facts.st_dev && known->facts.st_ino == file->facts.st_ino &&
	       known->facts.st_ctim.tv_sec == file->facts.st_ctim.tv_sec &&
	       known->facts.st_ctim.tv_nsec == file->facts.st_ctim.tv_nsec && known->checksum == file->checksum &&
	       file->wall_us < known->wall_us + CHECKED_US;
}

static bool is_checked(struct files_checked *checked, const struct checked_file *file)
{
	bool is_known = false;

	pthread_mutex_lock(&checked->lock);
	for (uint32_t i = 0; i < FILES_CHECKED_COUNT; i++)
		is_known = is_known || is_same(&checked->files[i], file);
	pthread_mutex_unlock(&checked->lock);
	return is_known;
}

/* The time counts from the end of the reading, which may have taken minutes. */
static void checked_note(struct files_checked *checked, struct checked_file *file)
{
	struct timespec now;

	clock_gettime(CLOCK_REALTIME, &now);
	file->wall_us = (uint64_t)now.tv_sec * 1000000;
	pthread_mutex_lock(&checked->lock);
	checked->files[checked->next++ % FILES_CHECKED_COUNT] = *file;
	pthread_mutex_unlock(&checked->lock);
}

static int file_verify(const struct files_place *place, int fd, const char *name,
		       const struct generation_profile *profile, struct store_job *job)
{
	const struct store_file wanted = {.byte_count = profile->file_bytes, .checksum = profile->file_checksum};
	struct checked_file file = {.checksum = wanted.checksum, .wall_us = job->wall_us};
	int code;

	if (place->calls->fstat(fd, &file.facts) != 0)
		return files_failed(place, &job->reason, "cannot inspect", name);
	if (profile == &job->open.manifest->profiles[job->open.profile_index])
		job->open.identity = (file.checksum ^ file.facts.st_ino << 1) | 1;
	if (place->checked && is_checked(place->checked, &file))
		return 0;
	code = files_average_read(place, fd, name, &wanted, &job->reason);
	if (!code && place->checked)
		checked_note(place->checked, &file);
	return code;
}

/* Finds where the elements of each dtype lie. */
static int layout_read(const uint8_t *header, uint64_t header_bytes, uint64_t file_bytes, struct store_job *job)
{
	struct job_open *open = &job->open;
	struct safetensors *tensors;
	uint64_t end = header_bytes;
	const int code = safetensors_parse(header, header_bytes, file_bytes, &tensors, &job->reason);

	if (code)
		return code;
	/* The last entries may be further names of tied weights. */
	for (uint32_t i = 0; i < tensors->entry_count && end < file_bytes; i++) {
		open->runs.bytes[tensors->entries[i].dtype] += tensors->entries[i].bytes;
		end += tensors->entries[i].bytes;
	}
	safetensors_destroy(tensors);
	open->header_end = image_header_end(header, header_bytes);
	open->data_offset = header_bytes;
	return 0;
}

/* Takes what readers need from the file's header, and leaves the file at its start. */
static int header_read(const struct files_place *place, int fd, const char *name, uint64_t file_bytes,
		       struct store_job *job)
{
	uint8_t size[SAFETENSORS_SIZE_BYTES], *header;
	uint64_t bytes;
	int code = lseek(fd, 0, SEEK_SET) < 0 ? -errno
					      : files_bytes_read(place, fd, name, size, sizeof size, &job->reason);

	if (!code)
		code = safetensors_header_bytes(size, file_bytes, &bytes, &job->reason);
	if (code)
		return code;
	header = malloc(bytes);
	if (!header)
		return -ENOMEM;
	memcpy(header, size, sizeof size);
	code = files_bytes_read(place, fd, name, header + sizeof size, bytes - sizeof size, &job->reason);
	if (!code)
		job->open.branch = image_branch(header + sizeof size, bytes - sizeof size);
	if (!code)
		code = job->open.wants_parts
			       ? layout_read(header, bytes, file_bytes, job)
			       : own_header_create(header, bytes, file_bytes, &job->open.own_header, &job->reason);
	free(header);
	return !code && lseek(fd, 0, SEEK_SET) < 0 ? -errno : code;
}

/* Verifies a profile's file, and keeps it open if it is the wanted one. */
static int file_open(const struct files_place *place, int directory, uint32_t index, struct store_job *job)
{
	const struct generation_profile *profile = &job->open.manifest->profiles[index];
	char name[GENERATION_FILE_NAME_BYTES];
	uint64_t bytes;
	int fd, code;

	generation_file_name(profile->profile.name, name);
	code = files_file_open(place, directory, name, &bytes, &fd, &job->reason);
	if (code)
		return code;
	code = bytes == profile->file_bytes ? file_verify(place, fd, name, profile, job) : STATUS_ECORRUPT;
	if (code || index != job->open.profile_index) {
		place->calls->close(fd);
		return code;
	}
	job->open.fd = fd;
	return header_read(place, fd, name, bytes, job);
}

static int files_open(const struct files_place *place, int model, struct store_job *job)
{
	struct job_open *open = &job->open;
	const struct generation *manifest = open->manifest;
	char checkpoint[GENERATION_NAME_BYTES];
	int directory, code;

	while (open->profile[0] && strcmp(manifest->profiles[open->profile_index].profile.name, open->profile) != 0)
		if (++open->profile_index == manifest->profile_count)
			return STATUS_ENOPROFILE;
	for (uint32_t p = 0; p < manifest->profile_count; p++)
		open->file_bytes += read_verifies(manifest->facts.scored, open->profile_index, p) ? manifest->profiles[p].file_bytes : 0;
	generation_name_write(&open->name, checkpoint);
	code = files_directory_open_in(place, model, checkpoint, false, &directory, &job->reason);
	if (code)
		return code;
	for (uint32_t p = 0; p < manifest->profile_count && !code; p++)
		code = read_verifies(manifest->facts.scored, open->profile_index, p) ? file_open(place, directory, p, job) : 0;
	place->calls->close(directory);
	return code;
}

/* A report reads no weights, but must not describe a checkpoint whose files are missing or cut short. */
static int sizes_check(const struct files_place *place, int model, struct store_job *job)
{
	const struct generation *manifest = job->open.manifest;
	char checkpoint[GENERATION_NAME_BYTES], name[GENERATION_FILE_NAME_BYTES];
	uint64_t bytes, written_us;
	int directory, code;

	generation_name_write(&job->open.name, checkpoint);
	code = files_directory_open_in(place, model, checkpoint, false, &directory, &job->reason);
	if (code)
		return code;
	for (uint32_t p = 0; p < manifest->profile_count && !code; p++) {
		generation_file_name(manifest->profiles[p].profile.name, name);
		if (!files_file_look(place, directory, name, &bytes, &written_us) || bytes != manifest->profiles[p].file_bytes)
			code = STATUS_ECORRUPT;
	}
	place->calls->close(directory);
	return code;
}

static int manifest_read(const struct files_place *place, int model, struct store_job *job)
{
	struct files_names names = {NULL, 0, 0};
	struct generation *manifest = malloc(sizeof *manifest);
	int code = manifest ? files_names_list(place, model, &files_checkpoints, &names, &job->reason) : -ENOMEM;
	const struct generation_name *newest =
		job->open.name.version ? &job->open.name : read_choose(names.items, names.count, UINT64_MAX, NULL);

	if (!code && !newest)
		code = STATUS_ENOVERSION;
	if (!code) {
		job->open.name = *newest;
		code = files_checkpoint_decode(place, model, &job->open.name, manifest, &job->reason);
	}
	free(names.items);
	if (code)
		free(manifest);
	else
		job->open.manifest = manifest;
	return code;
}

int files_checkpoint_open(const struct files_place *place, struct store_job *job)
{
	const struct job_open *open = &job->open;
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		code = manifest_read(place, model.fd, job);
	if (!code && open->wants_file && open->name.step >= open->step_min && open->name.step <= open->step_max)
		code = files_open(place, model.fd, job);
	if (!code && !open->wants_file)
		code = sizes_check(place, model.fd, job);
	if (!code && !open->wants_file)
		files_reads_read(model.fd, &job->reads);
	files_directory_close(place, &model);
	return code;
}

static int range_read(int fd, uint64_t offset, uint64_t count, uint8_t *target)
{
	for (uint64_t done = 0; done < count;) {
		const ssize_t got = pread(fd, target + done, count - done, (off_t)(offset + done));

		if (got <= 0)
			return got < 0 ? -errno : -ENODATA;
		done += (uint64_t)got;
	}
	return 0;
}

int files_fetch(const struct files_place *place, struct store_job *job)
{
	struct job_fetch *fetch = &job->fetch;
	uint8_t *target = fetch->bytes = malloc(fetch->byte_count + 1);
	int code = target ? 0 : -ENOMEM;

	(void)place;
	for (uint64_t i = 0; i < fetch->range_count && !code; i++) {
		code = range_read(fetch->fd, fetch->ranges[i][0], fetch->ranges[i][1], target);
		target += fetch->ranges[i][1];
	}
	return code;
}
