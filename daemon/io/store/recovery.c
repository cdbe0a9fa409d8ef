/*
 * Goes through a model's checkpoints, from the newest to the oldest. See recovery.h.
 */
#include "daemon/io/store/recovery.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "daemon/core/store/read_policy.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/claims.h"
#include "daemon/io/store/execute.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/write.h"
#include "proto/format/image.h"

/* ---- aside ------------------------------------------------------------------------------------------------------- */

/* Writes why a checkpoint is set aside beside its files, for the administrator who looks there later. The log says it, too. */
static void reason_write(const struct files_place *place, int model, const char *name, const char *why)
{
	char text[sizeof ((struct reason *)NULL)->text + 1];
	int bytes = snprintf(text, sizeof text, "%s\n", why), directory;
	const struct files_content content = {FILES_REASON, (const uint8_t *)text, (uint64_t)bytes, NULL};
	struct reason ignored;

	if (files_directory_open_in(place, model, name, false, &directory, &ignored) != 0)
		return;
	(void)files_file_write(place, directory, content.name, &content, &ignored);
	place->calls->close(directory);
}

static void set_aside(const struct files_place *place, int model, const struct generation_name *checkpoint,
		      struct store_job *job)
{
	char name[GENERATION_NAME_BYTES], aside[FILES_ASIDE_NAME_BYTES];
	const struct reason why = job->reason;

	generation_name_write(checkpoint, name);
	snprintf(aside, sizeof aside, "%s.bad-%" PRIu64, name, job->wall_us / 1000000);
	reason_write(place, model, name, why.text);
	if (files_name_aside(place, model, name, aside) != 0)
		reason_set(&job->reason, 0,
			   "%.300s (the damaged checkpoint could not be moved aside: %s)", why.text, strerror(errno));
	else if (files_synchronise(place, model) != 0)
		reason_set(&job->reason, 0,
			   "%.300s (the damaged checkpoint was moved aside, but syncing its directory failed: %s)",
			   why.text, strerror(errno));
	store_job_touch(job, job->directory);
}

/* Quarantines a damaged checkpoint. The job's message says what is wrong with it, and also if it cannot be moved. */
static void quarantine(const struct files_place *place, int model, const struct generation_name *checkpoint,
		       struct store_job *job)
{
	const struct reason why = job->reason;
	struct files_place claimed = *place;
	struct claim_guard guard;

	if (files_claims_enter(&claimed, job, &guard) == 0)
		set_aside(&claimed, model, checkpoint, job);
	else
		reason_set(&job->reason, 0,
			   "%.300s (the damaged checkpoint is left in place, because another node is writing the run)",
		           why.text);
	files_claims_leave(&claimed, job, &guard);
}

/* ---- finding ----------------------------------------------------------------------------------------------------- */

/* Carries out the verdict on a checkpoint that was read as a run's, or with run_id 0 as anybody's. */
static int read_conclude(const struct files_place *place, int model, const struct generation_name *checkpoint,
			 uint64_t run_id, int code, struct store_job *job)
{
	struct reason ignored;
	uint64_t found_id = 0;
	enum read_verdict verdict;

	if (code == STATUS_ECORRUPT && run_id != 0)
		(void)files_run_id_read(place, model, checkpoint, &found_id, &ignored);
	verdict = read_judge(code, run_id, found_id);
	if (verdict == READ_REPLACED)
		return reason_set(&job->reason, -ENOENT,
				  "the checkpoint is gone: another run with the same name has replaced it; give "
				  "each job its own name");
	if (verdict == READ_QUARANTINE)
		quarantine(place, model, checkpoint, job);
	return code;
}

/* Reads the manifest of the job's checkpoint. If the manifest is damaged, the checkpoint goes aside. */
static int checkpoint_inspect(const struct files_place *place, int model, struct store_job *job)
{
	char name[GENERATION_NAME_BYTES];
	int directory, code;

	generation_name_write(&job->find.name, name);
	code = files_directory_open_in(place, model, name, false, &directory, &job->reason);
	if (code == -ENOTDIR || code == -ELOOP)
		code = STATUS_ECORRUPT;
	if (!code) {
		code = files_manifest_read(place, directory, &job->find.manifest, &job->find.manifest_bytes, &job->reason);
		place->calls->close(directory);
	}
	return read_conclude(place, model, &job->find.name, 0, code, job);
}

/* For a model that was found on disk, and is not there now. Fails if its file system was unmounted, which may still have it. */
static int place_check(const struct files_place *place, struct reason *reason)
{
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, reason);

	files_directory_close(place, &all);
	return code == -ENOENT ? files_gone(place, reason) : code;
}

void files_reads_read(int model, struct read_record *ret_record)
{
	const int fd = openat(model, READ_RECORD_NAME, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
	const ssize_t bytes = fd < 0 ? -1 : read(fd, ret_record, sizeof *ret_record);

	if (bytes < 0 || ret_record->count > READ_COUNT_MAX || (size_t)bytes < read_record_bytes(ret_record))
		ret_record->run_id = ret_record->count = 0;
	if (fd >= 0)
		close(fd);
}

/* Writes in place, so that the directory does not change, and a kill leaves a record. flags: O_CREAT or 0. */
static int reads_write(int model, int flags, const struct read_record *record)
{
	const int fd = openat(model, READ_RECORD_NAME, flags | O_WRONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0600);
	bool is_written;

	if (fd < 0)
		return -errno;
	is_written = write(fd, record, read_record_bytes(record)) == (ssize_t)read_record_bytes(record);
	if (close(fd) == 0 && is_written)
		return 0;
	(void)unlinkat(model, READ_RECORD_NAME, 0); /* It may have reads of steps that were abandoned since. */
	return -EIO;
}

void files_reads_create(const struct files_place *place, const struct store_job *job)
{
	struct files_directory model;
	struct reason ignored;

	if (files_model_open(place, job->directory, &model, &ignored) == 0)
		(void)reads_write(model.fd, O_CREAT, &job->reads);
	files_directory_close(place, &model);
}

int files_reads_note(const struct files_place *place, struct store_job *job)
{
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code && job->reads_action == READS_FETCH)
		files_reads_read(model.fd, &job->reads);
	else if (!code)
		code = reads_write(model.fd, job->reads_action == READS_CREATE ? O_CREAT : 0, &job->reads);
	files_directory_close(place, &model);
	return code;
}

int files_checkpoint_find(const struct files_place *place, struct store_job *job)
{
	struct files_names names = { NULL, 0, 0 };
	const struct generation_name *chosen;
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		code = files_names_list(place, model.fd, &files_checkpoints, &names, &job->reason);
	chosen = read_choose(names.items, names.count, job->find.step_max, &job->find.name);
	if (code == -ENOENT || (!code && !chosen)) {
		files_names_tell(&names, &job->reason);
		code = code && job->find.expects_root ? place_check(place, &job->reason) : 0;
	} else if (!code) {
		job->find.name = *chosen;
		files_reads_read(model.fd, &job->reads);
		code = checkpoint_inspect(place, model.fd, job);
	}
	files_directory_close(place, &model);
	free(names.items);
	return code;
}

/* ---- reading ----------------------------------------------------------------------------------------------------- */

static int item_fill(const struct files_place *place, int directory, const struct store_file *item,
                     struct reason *reason)
{
	char name[GENERATION_FILE_NAME_BYTES];
	uint64_t bytes;
	int fd, code;

	generation_file_name(item->profile, name);
	code = files_file_open(place, directory, name, &bytes, &fd, reason);
	if (code)
		return code;
	if (bytes != item->byte_count)
		code = reason_set(reason, STATUS_ECORRUPT,
				  "%s has %" PRIu64 " bytes, but the checkpoint's manifest.json says %" PRIu64 ": "
				  "the file is damaged",
		                  name, bytes, item->byte_count);
	if (!code)
		code = files_average_read(place, fd, name, item, reason);
	place->calls->close(fd);
	return code;
}

/*
 * Synchronises the names in a checkpoint and beside it, because it counts as written from now on. The daemon that wrote it may have died
 * before it did so. files_scan has synchronised the model's own name.
 */
static void names_settle(const struct files_place *place, int model, int directory, struct store_job *job)
{
	if (files_synchronise(place, directory) != 0 || files_synchronise(place, model) != 0)
		(void)files_failed(place, &job->reason,
				   "the checkpoint may be lost in a power failure: cannot sync the directory of",
		                   job->directory);
}

/* Whether another daemon has made the files smaller (compact.h) since the manifest was read, which is no damage. */
static bool is_compacted(const struct files_place *place, int model, const struct job_read *read)
{
	struct generation_summary summary;
	struct reason ignored;

	if (files_summary_read(place, model, &read->name, &summary, &ignored) != 0)
		return false;
	for (uint32_t i = 0; summary.file_count == read->file_count && i < read->file_count; i++)
		if (summary.files[i].bytes + IMAGE_PAGE_BYTES <= read->files[i].byte_count)
			return true;
	return false;
}

int files_checkpoint_read(const struct files_place *place, struct store_job *job)
{
	const struct job_read *read = &job->read;
	char name[GENERATION_NAME_BYTES];
	struct files_directory model;
	int directory, code = files_model_open(place, job->directory, &model, &job->reason);

	generation_name_write(&read->name, name);
	if (!code)
		code = files_directory_open_in(place, model.fd, name, false, &directory, &job->reason);
	if (!code) {
		for (uint32_t i = 0; i < read->file_count && !code; i++)
			code = item_fill(place, directory, &read->files[i], &job->reason);
		if (!code)
			names_settle(place, model.fd, directory, job);
		place->calls->close(directory);
	}
	if (code == STATUS_ECORRUPT && is_compacted(place, model.fd, read))
		code = reason_set(&job->reason, -EAGAIN, "it was pruned while it was being read: try again");
	code = read_conclude(place, model.fd, &read->name, read->run_id, code, job);
	files_directory_close(place, &model);
	if (!code && read->arranges)
		files_tidy(place, job);
	return code;
}

int files_checkpoint_quarantine(const struct files_place *place, struct store_job *job)
{
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		quarantine(place, model.fd, &job->checkpoint, job);
	files_directory_close(place, &model);
	return code;
}
