/*
 * Reads a model's newest whole checkpoint. See reading.h.
 */
#include "daemon/core/store/reading.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/profile_change.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/model/update/version_notes.h"
#include "daemon/core/service/service_state.h"

static const struct generation_name NEWEST = { UINT64_MAX, UINT64_MAX };

/* ---- orders ------------------------------------------------------------------------------------------------------ */

static void submit(struct service *service, const struct instant *now, struct reading *reading, enum file_work work)
{
	struct file_order *order = &reading->order;

	order->work = work;
	order->step = UINT64_MAX; /* FILE_SEEK: any step */
	order->wall_us = now->wall_us;
	order->status = 0;
	order->reason.text[0] = '\0';
	reading->state = work == FILE_FILL ? READING_FILLS : READING_SEEKS;
	reading->bound = order->generation;
	service->host.file_write(service->host.context, order);
}

static void reading_empty(struct reading *reading)
{
	generation_finish(&reading->generation);
	free(reading->order.text);
	reading->order.text = NULL;
	reading->model = NULL;
}

struct reading *reading_begin(struct service *service, const struct instant *now, const char *directory)
{
	struct reading *reading = calloc(1, sizeof *reading);

	if (!reading)
		return NULL;
	strcpy(reading->order.directory, directory);
	(void)generation_directory_parse(directory, reading->name);
	reading->order.generation = NEWEST;
	submit(service, now, reading, FILE_SEEK);
	return reading;
}

void reading_free(struct reading *reading)
{
	reading_empty(reading);
	free(reading);
}

/* Goes on with the generation before, unless the daemon stops, or lacks memory. */
static void seek_older(struct service *service, const struct instant *now, struct reading *reading)
{
	reading_empty(reading);
	if (service->stopping || service->recovery.shortage)
		reading->state = READING_OVER;
	else
		submit(service, now, reading, FILE_SEEK);
}

/* ---- what stays on disk ------------------------------------------------------------------------------------------ */

bool reading_is_shortage(int code)
{
	return code == -ENOMEM || code == -EMFILE || code == -ENFILE;
}

/* Memory is short, so no more models are read. At the start the daemon ends then; later they are read another time. */
static void give_up(struct service *service, struct reading *reading, int code)
{
	service->recovery.shortage = code;
	reading->state = READING_OVER;
}

/* "checkpoints/run42%net/0000...-0000...", or its directory where no generation is known. */
struct place_text {
	char text[LISTED_NAME_BYTES + GENERATION_NAME_BYTES + 16];
};

static struct place_text place_of(const struct file_order *order)
{
	bool is_any = generation_compare(&order->generation, &NEWEST) == 0;
	struct place_text place;
	char name[GENERATION_NAME_BYTES];

	generation_name_write(&order->generation, name);
	snprintf(place.text, sizeof place.text, "checkpoints/%s%s%s", order->directory, is_any ? "" : "/", is_any ? "" : name);
	return place;
}

/* An older generation would need as much. */
static bool is_for_room(enum left_cause cause)
{
	return cause == LEFT_NO_ROOM || cause == LEFT_NO_MEMORY;
}

/* Notes why a model is not recovered. If several generations fail, the newest one's reason counts. False: no memory. */
static bool note(struct service *service, const struct reading *reading, enum left_cause cause, int code, const char *why)
{
	const struct generation *generation = reading->generation.model[0] ? &reading->generation : NULL;
	const struct left_model *left = left_find(service, reading->name);
	/* The sentence about memory has other numbers each time. */
	bool is_known = left && left->cause == cause && (cause == LEFT_NO_MEMORY || strcmp(left->why.text, why) == 0);

	/* The model is tried again and again, and the log tells of it once. */
	if (!is_known)
		service_event(service, EVENT_ERROR, reading->name, code, "%s stays on disk: %s", place_of(&reading->order).text, why);
	return (left && left->failed && !is_for_room(cause)) || left_note(service, reading->name, cause, generation, why);
}

/* Leaves a generation on disk that is not damaged, and cannot be taken now. */
static void leave(struct service *service, const struct instant *now, struct reading *reading, enum left_cause cause, int code,
                  const char *why)
{
	if (!why[0])
		why = status_text(code);
	if (reading_is_shortage(code))
		service_event(service, EVENT_ERROR, reading->name, code, "%s stays on disk: %s", place_of(&reading->order).text, why);
	else if (!note(service, reading, cause, code, why))
		code = -ENOMEM;
	if (reading_is_shortage(code))
		give_up(service, reading, code);
	else if (is_for_room(cause))
		reading->state = READING_OVER;
	else
		seek_older(service, now, reading);
}

/* ---- the model --------------------------------------------------------------------------------------------------- */

/* Has the host set aside a generation that is damaged in a way that only the core sees. */
static void set_aside(struct service *service, const struct instant *now, struct reading *reading, const char *why)
{
	service->counters.checkpoints_bad++;
	service_event(service, EVENT_ERROR, NULL, STATUS_ECORRUPT, "%s is set aside: %s",
	              place_of(&reading->order).text, why);
	submit(service, now, reading, FILE_BAD);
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

/* Compares the generation with a model of its name that outlived its daemon in memory, or began before it could be read. */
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
		on_disk_own(model);
	} else if (model->checkpoint.owns || !average_id_replaces(model->facts.average_id, average_id)) {
		(void)average_undecided(generation->step, &why);
		if (!note(service, reading, LEFT_UNDECIDED, STATUS_EEXISTS, why.text))
			give_up(service, reading, -ENOMEM);
	}
	reading->state = READING_OVER;
}

void reading_take(struct service *service, const struct instant *now, struct reading *reading)
{
	struct reason reason = { "" };
	const struct file_order *order = &reading->order;
	int code = generation_decode(order->text, order->text_bytes, &reading->generation, &reason);
	const char *name = reading->generation.model;
	struct model *model = code ? NULL : service_find(service, name, strlen(name));

	if (code == STATUS_ECORRUPT) {
		set_aside(service, now, reading, reason.text);
	} else if (code) {
		leave(service, now, reading, code == STATUS_EVERSION ? LEFT_FOREIGN : LEFT_NO_ROOM, code, reason.text);
	} else if (!generation_is_in_place(&reading->generation, order->directory, &order->generation)) {
		set_aside(service, now, reading, "its manifest.json is that of another generation");
	} else if (model) {
		met(service, reading, model);
	} else {
		reading->state = READING_FILLS;
		code = model_make(service, &reading->generation, &reading->model, &reason);
		if (code)
			leave(service, now, reading, code == STATUS_EVERSION ? LEFT_FOREIGN : LEFT_NO_ROOM, code, reason.text);
	}
}

void reading_memory(struct service *service, const struct instant *now, struct reading *reading,
                    const struct reason *lack)
{
	struct model *model = reading->model;
	struct file_order *order = &reading->order;
	uint64_t due_ms;

	if (lack) {
		leave(service, now, reading, LEFT_NO_MEMORY, STATUS_EMEMORY, lack->text);
		return;
	}
	/* No slot is leased yet. */
	(void)versions_begin(&model->versions, 0, &reading->slot, &due_ms);
	order->model = model->id;
	order->count = reading->generation.profile_count;
	for (uint32_t p = 0; p < order->count; p++) {
		struct file_item *item = &order->items[p];

		memset(item, 0, sizeof *item);
		strcpy(item->profile, reading->generation.profiles[p].profile.name);
		item->target = model->segments.slots[reading->slot].base + model->geometry->region_offsets[p];
		item->byte_count = reading->generation.profiles[p].file_bytes;
		item->checksum = reading->generation.profiles[p].file_checksum;
	}
	model_pin(model);
	submit(service, now, reading, FILE_FILL);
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

static void filled(struct service *service, const struct instant *now, struct reading *reading)
{
	struct file_order *order = &reading->order;
	struct model *model = reading->model;
	const struct event about = {
		.severity = order->reason.text[0] ? EVENT_WARNING : EVENT_NOTICE,
		.kind = EVENT_MODEL_RESUMED,
		.model = model->name,
		.step = reading->generation.step,
		.pid = -1,
	};
	int code = order->status;

	if (!code && !model_slot_fits(model->geometry, model->segments.slots[reading->slot].base))
		code = reason_set(&order->reason, STATUS_EVERSION,
		                  "this emad lays its tensors out otherwise: start the emad that wrote it, or use its files with 'emactl import'");
	if (!code) {
		publish(service, now, reading);
		service->counters.models_recovered++;
		left_forget(service, model->name);
		service_event_about(service, &about, "%s: recovered from %s: step %" PRIu64 ", version %" PRIu64 ", %" PRIu64
		                    " updates%s%s", model->name, place_of(order).text,
		                    reading->generation.step, reading->generation.version,
		                    reading->generation.updates, order->reason.text[0] ? ", but " : "",
		                    order->reason.text);
		reading->state = READING_OVER;
		return;
	}
	versions_abandon(&model->versions);
	service_remove(service, model);
	if (code == STATUS_ECORRUPT) {
		service->counters.checkpoints_bad++;
		service_event(service, EVENT_ERROR, NULL, code, "%s was set aside: %s", place_of(order).text,
		              order->reason.text);
		seek_older(service, now, reading);
	} else {
		/* The generation before may be readable. */
		leave(service, now, reading, code == STATUS_EVERSION ? LEFT_FOREIGN : LEFT_UNREAD, code, order->reason.text);
	}
}

/* Goes on when the host could not look for a generation. */
static void unseen(struct service *service, const struct instant *now, struct reading *reading)
{
	const struct file_order *order = &reading->order;

	if (reading_is_shortage(order->status)) {
		service_event(service, EVENT_ERROR, NULL, order->status, "checkpoints cannot be looked for: %s",
		              order->reason.text[0] ? order->reason.text : status_text(order->status));
		give_up(service, reading, order->status);
	} else if (order->status == -ENOTDIR || order->status == -ELOOP) {
		/* Somebody has put a file or a link in the place of the directory: no daemon has written there. */
		service_event(service, EVENT_ERROR, NULL, order->status, "%s", order->reason.text);
		reading->state = READING_OVER;
	} else if (!note(service, reading, LEFT_UNREAD, order->status, order->reason.text)) {
		give_up(service, reading, -ENOMEM);
	} else {
		/* The host came no further than the bound where it began: there is nothing older. */
		if (generation_compare(&order->generation, &reading->bound) == 0)
			reading->state = READING_OVER;
		else
			seek_older(service, now, reading);
	}
}

void reading_done(struct service *service, const struct instant *now, struct reading *reading)
{
	const struct file_order *order = &reading->order;

	if (order->work == FILE_FILL) {
		model_unpin(reading->model);
		filled(service, now, reading);
	} else if (order->status == STATUS_ECORRUPT) {
		service->counters.checkpoints_bad++;
		service_event(service, EVENT_ERROR, NULL, order->status, "%s is set aside: %s", place_of(order).text,
		              order->reason.text);
		seek_older(service, now, reading);
	} else if (order->work == FILE_BAD) {
		if (order->status != 0)
			service_event(service, EVENT_ERROR, NULL, order->status, "%s", order->reason.text);
		seek_older(service, now, reading);
	} else if (order->status != 0) {
		unseen(service, now, reading);
	} else {
		reading->state = order->text ? READING_FOUND : READING_OVER;
	}
}
