/*
 * Reads a model's newest whole checkpoint. See reading.h.
 */
#include "daemon/core/lifecycle/reading.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/admit.h"
#include "daemon/core/lifecycle/eviction.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/model/average_id.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/profile_change.h"
#include "daemon/core/model/update/version_notes.h"
#include "daemon/core/state/service_state.h"

static const struct generation_name NEWEST = { UINT64_MAX, UINT64_MAX };

/* ---- jobs -------------------------------------------------------------------------------------------------------- */

static void job_done(struct service *service, const struct instant *now, struct model *model, struct store_job *job);

/* Memory is short, so no more models are read. At the start the daemon ends then; later they are read another time. */
static void give_up(struct service *service, struct reading *reading, int code)
{
	service->loader->shortage = code;
	reading->is_over = true;
}

/* NULL: the reading has been given up. */
static struct store_job *job_create(struct service *service, struct reading *reading, enum job_kind kind)
{
	struct store_job *job = store_job_create(kind, reading->name, reading->model);

	if (!job) {
		service_event(service, EVENT_ERROR, NULL, -ENOMEM, "checkpoints cannot be read: %s", status_text(-ENOMEM));
		give_up(service, reading, -ENOMEM);
		return NULL;
	}
	strcpy(job->directory, reading->directory);
	job->done = job_done;
	reading->job = job;
	return job;
}

/* Goes on with the checkpoint before, unless the daemon stops, or lacks memory. */
static void seek_older(struct service *service, const struct instant *now, struct reading *reading)
{
	struct store_job *job;

	generation_finish(&reading->generation);
	reading->model = NULL;
	reading->is_over = service->stopping || service->loader->shortage;
	if (reading->is_over || !(job = job_create(service, reading, JOB_FIND)))
		return;
	job->find = (struct job_find){ .name = reading->bound, .step_max = UINT64_MAX, .expects_root = true };
	store_submit(service, now, job);
}

struct reading *reading_begin(struct service *service, const struct instant *now, const char *name, reading_fn *advance)
{
	const struct stored_directory *directory = catalog_directory(service, name);
	struct reading *reading = calloc(1, sizeof *reading);

	if (!reading)
		return NULL;
	strcpy(reading->name, name);
	if (directory)
		strcpy(reading->directory, directory->name);
	else
		generation_directory_write(name, reading->directory);
	reading->advance = advance;
	reading->bound = NEWEST;
	seek_older(service, now, reading);
	if (!reading->is_over)
		return reading;
	reading_free(reading);
	return NULL;
}

void reading_free(struct reading *reading)
{
	generation_finish(&reading->generation);
	free(reading);
}

void reading_describe(const struct generation *manifest, const struct geometry *geometry, uint8_t *slot, struct job_read *ret_read)
{
	ret_read->name = (struct generation_name){ manifest->step, manifest->version };
	ret_read->run_id = average_id_of(manifest->facts.average_id, manifest->model);
	ret_read->file_count = manifest->profile_count;
	for (uint32_t p = 0; p < manifest->profile_count; p++) {
		const struct generation_profile *profile = &manifest->profiles[p];

		ret_read->files[p] = (struct store_file){
			.bytes = slot + geometry->region_offsets[p],
			.byte_count = profile->file_bytes,
			.checksum = profile->file_checksum,
		};
		strcpy(ret_read->files[p].profile, profile->profile.name);
	}
}

/* ---- what stays on disk ------------------------------------------------------------------------------------------ */

bool reading_is_shortage(int code)
{
	return code == -ENOMEM || code == -EMFILE || code == -ENFILE;
}

/* "checkpoints/run42%net/0000...-0000...", or its directory where no checkpoint is known. */
struct place_text {
	char text[STORED_NAME_BYTES + GENERATION_NAME_BYTES + 16];
};

static struct place_text place_of(const struct reading *reading)
{
	bool is_any = generation_compare(&reading->bound, &NEWEST) == 0;
	struct place_text place;
	char name[GENERATION_NAME_BYTES];

	generation_name_write(&reading->bound, name);
	snprintf(place.text, sizeof place.text, "checkpoints/%s%s%s", reading->directory, is_any ? "" : "/", is_any ? "" : name);
	return place;
}

/* An older checkpoint would need as much. */
static bool is_for_room(enum load_error cause)
{
	return cause == LOAD_NO_ROOM || cause == LOAD_NO_MEMORY;
}

/* Notes why a model is not loaded. If several checkpoints fail, the newest one's reason counts. False: no memory. */
static bool note(struct service *service, const struct reading *reading, enum load_error cause, int code, const char *why)
{
	const struct generation *manifest = &reading->generation;
	struct load_note *known = load_note_find(service, reading->name);

	/* The model is tried again and again, and the log tells of it once. The message about memory has other numbers each time. */
	if (!known || known->error != cause || (cause != LOAD_NO_MEMORY && strcmp(known->why.text, why) != 0))
		service_event(service, EVENT_ERROR, reading->name, code, "%s stays on disk: %s", place_of(reading).text, why);
	if (known && known->has_failed && !is_for_room(cause))
		return true;
	known = load_note_error(service, reading->name, cause, why);
	if (known && manifest->model[0]) {
		known->owner = manifest->facts.owner;
		known->run_id = average_id_of(manifest->facts.average_id, manifest->model);
	}
	return known != NULL;
}

/* Leaves a checkpoint on disk that is not damaged, and cannot be taken now. */
static void leave(struct service *service, const struct instant *now, struct reading *reading, enum load_error cause, int code,
                  const char *why)
{
	if (!why[0])
		why = status_text(code);
	if (reading_is_shortage(code))
		service_event(service, EVENT_ERROR, reading->name, code, "%s stays on disk: %s", place_of(reading).text, why);
	else if (!note(service, reading, cause, code, why))
		code = -ENOMEM;
	if (reading_is_shortage(code))
		give_up(service, reading, code);
	else if (is_for_room(cause))
		reading->is_over = true;
	else
		seek_older(service, now, reading);
}

/* ---- the model --------------------------------------------------------------------------------------------------- */

/* Has the host set aside a checkpoint that is damaged in a way that only the core sees. */
static void quarantine(struct service *service, const struct instant *now, struct reading *reading, const char *why)
{
	struct store_job *job = job_create(service, reading, JOB_QUARANTINE);

	if (!job)
		return;
	service->counters.checkpoints_bad++;
	service_event(service, EVENT_ERROR, NULL, STATUS_ECORRUPT, "%s is quarantined: %s",
	              place_of(reading).text, why);
	job->checkpoint = reading->bound;
	reason_set(&job->reason, 0, "%s", why);
	store_submit(service, now, job);
}

static int model_make(struct service *service, struct generation *generation, struct model **ret_model, struct reason *reason)
{
	const struct model_counts counts = model_counts_wanted(&service->settings, generation->model, generation->world,
	                                                       generation->facts.attributes);
	struct manifest *manifest = generation->manifest;
	struct profile profiles[PROFILE_COUNT_MAX];
	struct model *model;
	int code;

	for (uint32_t p = 0; p < generation->profile_count; p++)
		profiles[p] = generation->profiles[p].profile;
	generation->manifest = NULL;
	code = model_create(&counts, generation->model, manifest, profiles, generation->profile_count, &model, reason);
	if (code)
		return code;
	for (uint32_t p = 0; p < generation->profile_count && !code; p++)
		if (model->geometry->images[p]->image_bytes != generation->profiles[p].file_bytes)
			code = reason_set(reason, STATUS_EVERSION, "this emad lays out profile '%s' in %" PRIu64
			                  " bytes, the file has %" PRIu64 ": start the emad that wrote it, or use the "
			                  "file with 'emactl import'", profiles[p].name,
			                  model->geometry->images[p]->image_bytes,
			                  generation->profiles[p].file_bytes);
	model_set_state(model, MODEL_LOADING);
	facts_own(&model->facts, generation->facts.average_id, &generation->facts.owner, &generation->facts.memory_owner);
	if (!code)
		code = service_admit(service, model, NULL, false, reason);
	if (code) {
		model_destroy(model, &service->host);
		return code;
	}
	*ret_model = model;
	return 0;
}

/* Compares the checkpoint with a model of its name that outlived its daemon in memory, or began before it could be read. */
static void met(struct service *service, struct reading *reading, struct model *model)
{
	const struct generation *generation = &reading->generation;
	uint64_t average_id = average_id_of(generation->facts.average_id, model->name);
	struct reason why;

	if (average_id == model->facts.average_id) {
		/*
		 * The checkpoint is of the average in memory, and not newer. The daemon before may have died before it could
		 * note that.
		 */
		model->checkpoint.owns = true;
	} else if (model->checkpoint.owns || !average_id_replaces(model->facts.average_id, average_id)) {
		(void)average_undecided(generation->step, &why);
		if (!note(service, reading, LOAD_CONFLICT, STATUS_EEXISTS, why.text))
			give_up(service, reading, -ENOMEM);
	}
	reading->is_over = true;
}

static bool is_in_its_directory(const struct reading *reading)
{
	char in_place[GENERATION_DIRECTORY_BYTES];
	struct stored_directory directory;

	(void)stored_name_parse(reading->directory, &directory);
	generation_directory_write(directory.model, in_place);
	return generation_is_in_place(&reading->generation, in_place, &reading->bound);
}

/* Turns an archived run into a model under its read-only name, which lists do not show. False: another run has taken its directory. */
static bool archived_rename(const struct service *service, struct reading *reading)
{
	const struct stored_directory *directory = catalog_directory(service, reading->name);
	struct generation *manifest = &reading->generation;

	if (directory && manifest->facts.average_id == 0)
		manifest->facts.average_id = directory->summary.run.id;
	manifest->facts.scored = true;
	manifest->next_count = 0;
	facts_ballot(&manifest->facts, 0, 0);
	for (uint32_t p = 0; p < manifest->profile_count; p++)
		manifest->profiles[p].has_snapshot = false;
	strcpy(manifest->model, reading->name);
	return directory && strcmp(directory->name, reading->directory) == 0;
}

/* Makes the model whose manifest was found, as far as there is room for it. */
static void manifest_take(struct service *service, const struct instant *now, struct reading *reading, const struct job_find *found)
{
	struct reason reason = { "" };
	struct model *model = service_find(service, reading->name, strlen(reading->name));
	int code = generation_decode(found->manifest, found->manifest_bytes, &reading->generation, &reason);

	if (code == STATUS_ECORRUPT) {
		quarantine(service, now, reading, reason.text);
		return;
	}
	if (!code && !is_in_its_directory(reading))
		quarantine(service, now, reading, "its manifest.json is that of another checkpoint");
	else if (!code && run_name_is_read_only(reading->name) && !archived_rename(service, reading))
		reading->is_over = true;
	else if (!code && model)
		met(service, reading, model);
	else if (!code)
		code = model_make(service, &reading->generation, &reading->model, &reason);
	if (code)
		leave(service, now, reading, code == STATUS_EVERSION ? LOAD_FOREIGN : LOAD_NO_ROOM, code, reason.text);
}

void reading_memory(struct service *service, const struct instant *now, struct reading *reading,
                    const struct reason *lack)
{
	struct model *model = reading->model;
	struct store_job *job;
	uint64_t due_ms;

	if (lack) {
		leave(service, now, reading, LOAD_NO_MEMORY, STATUS_EMEMORY, lack->text);
		return;
	}
	job = job_create(service, reading, JOB_READ);
	if (!job) {
		service_remove(service, model);
		return;
	}
	/* No slot is leased yet. */
	(void)versions_begin(&model->versions, 0, &reading->slot, &due_ms);
	reading_describe(&reading->generation, model->geometry, model->segments.slots[reading->slot].base, &job->read);
	job->read.arranges = !reading->generation.facts.scored;
	store_submit(service, now, job);
}

/* Goes on with profiles that were changed after the version on disk: the next snapshot is averaged by them. */
static void profiles_resume(struct service *service, struct model *model, const struct generation *generation)
{
	struct segment_order order;
	struct reason reason = { "" };
	int code = profile_change_resume(model, generation->next_profiles, generation->next_count, &order, &reason);

	if (!code)
		code = eviction_make_room(service, model, &reason);
	if (!code)
		code = service_order(service, &order);
	if (!code)
		return;
	profile_change_drop(model, &service->host);
	service_event(service, EVENT_ERROR, model->name, code, "%s: its profiles are those of step %" PRIu64 ", and not as they "
	              "were changed since: %s", model->name, generation->step, reason.text[0] ? reason.text : status_text(code));
}

static void publish(struct service *service, const struct instant *now, struct reading *reading)
{
	struct generation *generation = &reading->generation;
	struct model *model = reading->model;
	struct slot_header *slot = model->versions.slots[reading->slot];

	generation_slot_write(generation, slot);
	saved_state_restore(model, generation);
	update_continue(&model->update, generation->version);
	on_disk_take_checkpoint(model, generation->version, generation->step, now->monotonic_ms);
	on_disk_take_files(model, generation);
	if (generation->value_squares)
		update_take_norms(&model->update, generation->value_squares, model->manifest->tensor_count);
	version_notes_write(slot, model->facts.metadata, model->update.results, model->manifest->tensor_count);
	versions_publish(&model->versions, generation->version);
	model->segments.head->version = generation->version;
	/* Until here there was nothing for trainers. Had this daemon died before, the next one would read the checkpoint again. */
	model_set_state(model, MODEL_SERVING);
	service_mark_changed(service, model);
	saved_state_note(model);
	if (generation->next_count > 0)
		profiles_resume(service, model, generation);
	service_epochs_pass(service, generation->epoch);
}

static void filled(struct service *service, const struct instant *now, struct reading *reading, struct store_job *job)
{
	struct model *model = reading->model;
	const struct event about = {
		.severity = job->reason.text[0] ? EVENT_WARNING : EVENT_NOTICE,
		.kind = EVENT_MODEL_RESUMED,
		.model = model->name,
		.step = reading->generation.step,
		.pid = -1,
	};
	int code = job->status;

	if (!code && !model_slot_fits(model->geometry, model->segments.slots[reading->slot].base))
		code = reason_set(&job->reason, STATUS_EVERSION,
		                  "this emad lays its tensors out otherwise: start the emad that wrote it, or use its files with 'emactl import'");
	if (!code) {
		publish(service, now, reading);
		service->counters.models_recovered++;
		load_note_forget(service, model->name);
		service_event_about(service, &about, "%s: recovered from %s: step %" PRIu64 ", version %" PRIu64 ", %" PRIu64
		                    " updates%s%s", model->name, place_of(reading).text,
		                    reading->generation.step, reading->generation.version,
		                    reading->generation.updates, job->reason.text[0] ? ", but " : "",
		                    job->reason.text);
		reading->is_over = true;
		return;
	}
	versions_abandon(&model->versions);
	service_remove(service, model);
	if (code == STATUS_ECORRUPT) {
		service->counters.checkpoints_bad++;
		service_event(service, EVENT_ERROR, NULL, code, "%s was quarantined: %s", place_of(reading).text,
		              job->reason.text);
		seek_older(service, now, reading);
	} else {
		/* The checkpoint before may be readable. */
		leave(service, now, reading, code == STATUS_EVERSION ? LOAD_FOREIGN : LOAD_UNREADABLE, code, job->reason.text);
	}
}

/* Goes on when the host could not look for a checkpoint. is_stuck: it came no further than before, so there is no older one. */
static void find_failed(struct service *service, const struct instant *now, struct reading *reading, const struct store_job *job,
                        bool is_stuck)
{
	if (reading_is_shortage(job->status)) {
		service_event(service, EVENT_ERROR, NULL, job->status, "checkpoints cannot be looked for: %s", store_job_message(job));
		give_up(service, reading, job->status);
	} else if (job->status == -ENOTDIR || job->status == -ELOOP) {
		/* Somebody has put a file or a link in the place of the directory: no daemon has written there. */
		service_event(service, EVENT_ERROR, NULL, job->status, "%s", job->reason.text);
		reading->is_over = reading->has_found_nothing = true;
	} else if (!note(service, reading, LOAD_UNREADABLE, job->status, job->reason.text)) {
		give_up(service, reading, -ENOMEM);
	} else if (is_stuck) {
		reading->is_over = true;
	} else {
		seek_older(service, now, reading);
	}
}

static void found(struct service *service, const struct instant *now, struct reading *reading, const struct store_job *job)
{
	const bool is_stuck = generation_compare(&job->find.name, &reading->bound) == 0;

	reading->bound = job->find.name;
	if (job->status == STATUS_ECORRUPT) {
		service->counters.checkpoints_bad++;
		service_event(service, EVENT_ERROR, NULL, job->status, "%s is quarantined: %s", place_of(reading).text, job->reason.text);
		seek_older(service, now, reading);
	} else if (job->status != 0) {
		find_failed(service, now, reading, job, is_stuck);
	} else if (job->find.manifest) {
		manifest_take(service, now, reading, &job->find);
	} else {
		reading->is_over = reading->has_found_nothing = true;
	}
}

static void job_done(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct reading *reading = service->loader->readings;

	(void)model;
	while (reading->job != job)
		reading = reading->next;
	reading->job = NULL;
	if (job->kind == JOB_READ) {
		filled(service, now, reading, job);
	} else if (job->kind == JOB_FIND) {
		found(service, now, reading, job);
	} else {
		if (job->status != 0)
			service_event(service, EVENT_ERROR, NULL, job->status, "%s", job->reason.text);
		seek_older(service, now, reading);
	}
	reading->advance(service, now);
}
