/*
 * See reading.h.
 */
#include "daemon/core/store/reading.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/model/average_id.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/job.h"

#define OTHER_LAYOUT_HINT "use the emad version that wrote it, or import its files as a new model"

static const struct generation_name NEWEST = {UINT64_MAX, UINT64_MAX};

void reading_init(struct reading *reading, const char *name, const char *directory, uint64_t step_max)
{
	*reading = (struct reading){.step_max = step_max, .checkpoint = NEWEST};
	strcpy(reading->name, name);
	if (directory)
		strcpy(reading->directory, directory);
	else
		generation_directory_write(name, reading->directory);
}

struct reading_path reading_path(const struct reading *reading)
{
	struct reading_path path;
	char name[GENERATION_NAME_BYTES] = "";

	if (generation_compare(&reading->checkpoint, &NEWEST) != 0)
		generation_name_write(&reading->checkpoint, name);
	snprintf(path.text, sizeof path.text, "checkpoints/%s%s%s", reading->directory, name[0] ? "/" : "", name);
	return path;
}

static struct store_job *job_create(struct reading *reading, enum job_kind kind, const struct model *model)
{
	struct store_job *job = store_job_create(kind, reading->name, model);

	if (job) {
		strcpy(job->directory, reading->directory);
		job->pins = model != NULL;
		job->context = reading;
	}
	return job;
}

/* Ends a step with the job's status. STATUS_ECORRUPT overrides the result. */
static void step_end(struct service *service, const struct instant *now, struct model *model,
		     const struct store_job *job, enum reading_result result)
{
	struct reading *reading = job->context;

	reading->status = job->status;
	reason_set(&reading->reason, 0, "%s", job->status ? store_job_message(job) : job->reason.text);
	if (job->status == STATUS_ECORRUPT) {
		result = READING_DAMAGED;
		service->counters.checkpoints_bad++;
		service_event(service, EVENT_ERROR, reading->name, job->status,
			      "%s is quarantined (set aside, and no longer used): %s", reading_path(reading).text,
			      job->reason.text);
	}
	reading->done(service, now, model, reading, result);
}

static void quarantined(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	const struct reading *reading = job->context;

	if (job->status != 0)
		service_event(service, EVENT_ERROR, reading->name, job->status, "%s", store_job_message(job));
	job->status = STATUS_ECORRUPT;
	job->reason = reading->reason;
	step_end(service, now, model, job, READING_DAMAGED);
}

/* For damage that only the core sees. The host quarantines what it finds itself. -ENOMEM. */
static int quarantine(struct service *service, const struct instant *now, struct reading *reading,
		      const struct model *model, const struct reason *why)
{
	struct store_job *job = job_create(reading, JOB_QUARANTINE, model);

	if (!job)
		return -ENOMEM;
	job->checkpoint = reading->checkpoint;
	job->reason = reading->reason = *why;
	job->done = quarantined;
	store_submit(service, now, job);
	return 0;
}

static int manifest_decode_checked(struct reading *reading, const struct job_find *find, struct reason *reason)
{
	char in_place[GENERATION_DIRECTORY_BYTES];
	struct stored_directory directory;
	const int code = generation_decode(find->manifest, find->manifest_bytes, &reading->manifest, reason);

	(void)stored_name_parse(reading->directory, &directory);
	generation_directory_write(directory.model, in_place);
	if (code || generation_is_in_place(&reading->manifest, in_place, &reading->checkpoint))
		return code;
	return reason_set(reason, STATUS_ECORRUPT,
			  "its manifest.json belongs to another checkpoint; was the checkpoint's directory renamed?");
}

static void found(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct reading *reading = job->context;
	const bool has_advanced = generation_compare(&job->find.name, &reading->checkpoint) != 0;

	reading->checkpoint = job->find.name;
	reading->reads = job->reads;
	if (job->status != 0 || !job->find.manifest) {
		step_end(service, now, model, job, job->status != 0 && has_advanced ? READING_REFUSED : READING_END);
		return;
	}
	job->status = manifest_decode_checked(reading, &job->find, &job->reason);
	if (job->status == STATUS_ECORRUPT) {
		job->status = quarantine(service, now, reading, model, &job->reason);
		if (job->status == 0)
			return;
		job->reason.text[0] = '\0';
	}
	step_end(service, now, model, job, job->status ? READING_REFUSED : READING_FOUND);
}

int reading_find(struct service *service, const struct instant *now, struct reading *reading, const struct model *model)
{
	struct store_job *job = job_create(reading, JOB_FIND, model);

	generation_finish(&reading->manifest);
	if (!job)
		return -ENOMEM;
	job->find = (struct job_find){
		.name = reading->checkpoint, .step_max = reading->step_max, .expects_root = reading->is_load};
	job->done = found;
	store_submit(service, now, job);
	return 0;
}

int reading_check_sizes(const struct reading *reading, const struct geometry *geometry, struct reason *reason)
{
	for (uint32_t p = 0; p < geometry->profile_count; p++) {
		const struct generation_profile *profile = &reading->manifest.profiles[p];

		if (profile->file_bytes > geometry->images[p]->image_bytes ||
		    (geometry->images[p]->image_bytes - profile->file_bytes) % IMAGE_PAGE_BYTES != 0)
			return reason_set(reason, STATUS_EVERSION,
					  "the EMA '%s' of step %" PRIu64 " is stored in another format, which this "
					  "emad cannot read: " OTHER_LAYOUT_HINT,
					  profile->profile.name, reading->manifest.step);
	}
	return 0;
}

static void filled(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	const struct reading *reading = job->context;

	if (job->status == 0 && !model_slot_fits(reading->geometry, reading->slot))
		job->status = reason_set(&job->reason, STATUS_EVERSION,
					 "the checkpoint's tensor layout is not supported: " OTHER_LAYOUT_HINT);
	step_end(service, now, model, job, job->status ? READING_REFUSED : READING_FILLED);
}

int reading_fill(struct service *service, const struct instant *now, struct reading *reading, const struct model *model,
		 const struct geometry *geometry, uint8_t *slot)
{
	const struct generation *manifest = &reading->manifest;
	struct store_job *job = job_create(reading, JOB_READ, model);

	if (!job)
		return -ENOMEM;
	reading->geometry = geometry;
	reading->slot = slot;
	job->read.name = reading->checkpoint;
	job->read.run_id = average_id_of(manifest->facts.average_id, manifest->model);
	job->read.arranges = reading->is_load && !manifest->facts.scored;
	job->read.file_count = manifest->profile_count;
	for (uint32_t p = 0; p < manifest->profile_count; p++) {
		job->read.files[p] = (struct store_file){
			.bytes = slot + geometry->region_offsets[p],
			.byte_count = manifest->profiles[p].file_bytes,
			.padding_bytes = geometry->images[p]->image_bytes - manifest->profiles[p].file_bytes,
			.checksum = manifest->profiles[p].file_checksum,
		};
		strcpy(job->read.files[p].profile, manifest->profiles[p].profile.name);
	}
	job->done = filled;
	store_submit(service, now, job);
	return 0;
}
