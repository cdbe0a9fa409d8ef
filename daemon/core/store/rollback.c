/*
 * Looks for a version, reads it if it is on disk, and makes it the newest. See rollback.h.
 */
#include "daemon/core/store/rollback.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "daemon/core/store/archive.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/rollback_slot.h"
#include "daemon/core/store/scored.h"
#include "daemon/core/catalog/average_id.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/service/call_state.h"

static void end(struct service *service, struct model *model)
{
	struct rollback *rollback = &model->rollback;

	if (rollback->state == ROLLBACK_FILLED)
		versions_abandon(&model->versions);
	generation_finish(&rollback->generation);
	on_disk_slot_drop(rollback, &service->host);
	*rollback = (struct rollback){ .order = rollback->order };
	service_mark_changed(service, model);
}

void rollback_sweep(struct service *service, struct model *model)
{
	const struct rollback *rollback = &model->rollback;

	if (rollback->state == ROLLBACK_IDLE || rollback->state == ROLLBACK_SEEKING ||
	    rollback->state == ROLLBACK_FILLING || rollback->state == ROLLBACK_COPYING ||
	    rollback->state == ROLLBACK_MAKING)
		return;
	if (!service_awaited(service, rollback->asker))
		end(service, model);
}

void rollback_drop(struct service *service, struct model *model, uint64_t asker)
{
	if (model->rollback.state != ROLLBACK_IDLE && model->rollback.asker == asker)
		end(service, model);
}

/* ---- the disk ---------------------------------------------------------------------------------------------------- */

static void submit(struct service *service, const struct instant *now, struct model *model, enum file_work work)
{
	struct rollback *rollback = &model->rollback;

	rollback->order->work = work;
	rollback->order->model = model->id;
	rollback->order->wall_us = now->wall_us;
	rollback->order->status = 0;
	rollback->order->reason.text[0] = '\0';
	rollback->state = work == FILE_SEEK ? ROLLBACK_SEEKING : ROLLBACK_FILLING;
	model_pin(model);
	service->host.file_write(service->host.context, rollback->order);
}

/* Whether a newer version than that of a slot (-1: none) may be on disk, of this very average. */
static bool disk_matters(const struct service *service, const struct model *model, int32_t slot)
{
	return checkpoint_possible(service) && model->checkpoint.owns &&
	       (slot < 0 || model->checkpoint.version > model->versions.slots[slot]->version);
}

static int seek(struct call *call, struct model *model, uint64_t step)
{
	struct rollback *rollback = &model->rollback;

	if (!rollback->order)
		rollback->order = calloc(1, sizeof *rollback->order);
	if (!rollback->order)
		return -ENOMEM;
	rollback->order->step = step;
	rollback->order->generation = (struct generation_name){ UINT64_MAX, UINT64_MAX };
	generation_directory_write(model->name, rollback->order->directory);
	rollback->asker = call->awaited;
	submit(call->service, call->now, model, FILE_SEEK);
	call->waits = model;
	return CALL_WAIT;
}

/* The version that was found cannot be taken: looks for an older one. */
static void seek_older(struct service *service, const struct instant *now, struct model *model, const char *why)
{
	struct rollback *rollback = &model->rollback;

	service_event(service, EVENT_ERROR, model->name, STATUS_ECORRUPT,
	              "%s: the checkpoint of step %" PRIu64 ", version %" PRIu64 " cannot be gone back to: %s", model->name,
	              rollback->order->generation.step, rollback->order->generation.version, why);
	generation_finish(&rollback->generation);
	on_disk_slot_drop(rollback, &service->host);
	rollback->found = false;
	submit(service, now, model, FILE_SEEK);
}

static void found(struct service *service, const struct instant *now, struct model *model)
{
	struct rollback *rollback = &model->rollback;
	const struct generation *generation = &rollback->generation;
	struct file_order *order = rollback->order;
	struct reason reason = { "" };
	int code = 0;

	if (order->text)
		code = generation_decode(order->text, order->text_bytes, &rollback->generation, &reason);
	rollback->found = order->text && !code;
	/* A file system may have been mounted over the model's own, with those of another average. */
	if (rollback->found && average_id_of(rollback->generation.facts.average_id, model->name) != model->facts.average_id) {
		rollback->found = false;
		reason_set(&order->reason, 0, "another average");
	}
	free(order->text);
	order->text = NULL;
	if (rollback->found && !generation_is_in_place(&rollback->generation, order->directory, &order->generation))
		code = reason_set(&reason, STATUS_ECORRUPT, "its manifest.json is that of another generation");
	if (code == STATUS_ECORRUPT) {
		seek_older(service, now, model, reason.text);
		return;
	}
	if (rollback->found && facts_gave_up(&model->facts, generation->version, generation->step)) {
		generation_finish(&rollback->generation);
		rollback->found = false;
		submit(service, now, model, FILE_SEEK);
		return;
	}
	rollback->state = code ? ROLLBACK_FAILED : ROLLBACK_SOUGHT;
	rollback->error = code;
	if (code)
		order->reason = reason;
}

void rollback_written(struct service *service, const struct instant *now, struct model *model)
{
	struct rollback *rollback = &model->rollback;
	struct file_order *order = rollback->order;
	int code = order->status;
	bool filled = rollback->state == ROLLBACK_FILLING;

	if (!code && filled &&
	    !(rollback->geometry ? model_slot_fits(rollback->geometry, rollback->memory.base)
	                        : model_slot_fits(model->geometry, model->segments.slots[rollback->slot].base)))
		code = reason_set(&order->reason, STATUS_EVERSION,
		                  "this emad lays its tensors out otherwise: start the emad that wrote it, or use its files with "
		                  "'emactl import'");
	if (filled && code)
		versions_abandon(&model->versions);
	/* A damaged checkpoint is counted; one that was thinned out meanwhile is not damaged. */
	service->counters.checkpoints_bad += code == STATUS_ECORRUPT;
	if (model->state != MODEL_DRAINING && (code == STATUS_ECORRUPT || (filled && code == -ENOENT))) {
		seek_older(service, now, model, order->reason.text);
		return;
	}
	if (code) {
		rollback->state = ROLLBACK_FAILED;
		rollback->error = code;
	} else if (filled) {
		rollback->state = ROLLBACK_FILLED;
	} else {
		found(service, now, model);
	}
	if (model->state == MODEL_DRAINING && rollback->state != ROLLBACK_SEEKING)
		end(service, model);
}

/* ---- choosing ---------------------------------------------------------------------------------------------------- */

/* Whether the files are as long as the images of a geometry. */
static bool files_fit(const struct geometry *geometry, const struct generation *generation)
{
	bool fits = true;

	for (uint32_t p = 0; fits && p < geometry->profile_count; p++)
		fits = geometry->images[p]->image_bytes == generation->profiles[p].file_bytes;
	return fits;
}

/* Whether what was found can be read: into one of the slots, or, where it has other profiles, into one of its geometry. */
static int fit(struct model *model, struct reason *reason)
{
	const struct generation *generation = &model->rollback.generation;
	struct profile profiles[PROFILE_COUNT_MAX];
	struct geometry *geometry;
	struct reason difference = { "" };
	int code = model->rollback.geometry ? 0 : manifest_compare(generation->manifest, model->manifest, &difference);

	if (code == -ENOMEM || model->rollback.geometry)
		return code;
	if (code)
		return reason_set(reason, STATUS_EMANIFEST,
		                  "the checkpoint of step %" PRIu64 " has other tensors: %.200s; 'emactl import' makes a model of "
		                  "its files", generation->step, difference.text);
	for (uint32_t p = 0; p < generation->profile_count; p++)
		profiles[p] = generation->profiles[p].profile;
	code = geometry_create(model->manifest, profiles, generation->profile_count, MODEL_METADATA_BYTES, &geometry,
	                       reason);
	if (code)
		return code;
	if (!files_fit(geometry, generation)) {
		geometry_destroy(geometry);
		return reason_set(reason, STATUS_EVERSION,
		                  "the checkpoint of step %" PRIu64 " was laid out by another emad: start that one, or use its files "
		                  "with 'emactl import'", generation->step);
	}
	if (geometry_fits(geometry, model->geometry))
		geometry_destroy(geometry);
	else
		model->rollback.geometry = geometry;
	return 0;
}

/* Whether a slot holds a version that can be gone back to. */
static bool is_kept(const struct model *model, uint32_t slot)
{
	const struct slot_header *header = model->versions.slots[slot];

	return header && header->version != 0 && !facts_gave_up(&model->facts, header->version, header->step);
}

/* What the sentence ends with: what to do instead, or what else there is. */
static void hint_write(const struct call *call, const struct model *model, char *hint, size_t hint_bytes)
{
	const struct versions *versions = &model->versions;
	const struct slot_header *newest = versions_newest(versions);
	size_t used;

	if (call->request->operation == OP_REGISTER) {
		snprintf(hint, hint_bytes, "; rewind=continue goes on from step %" PRIu64, newest ? newest->step : 0);
		return;
	}
	used = (size_t)snprintf(hint, hint_bytes, "; in memory:");
	for (uint32_t i = 0; i <= versions->slot_count; i++)
		if (is_kept(model, i))
			used += (size_t)snprintf(hint + used, hint_bytes - used, " %" PRIu64, versions->slots[i]->step);
}

static int nothing(struct call *call, const struct model *model, uint64_t step)
{
	const struct versions *versions = &model->versions;
	const struct slot_header *newest = versions_newest(versions);
	const struct file_order *order = model->rollback.order;
	bool looked = order && checkpoint_possible(call->service) && model->checkpoint.owns;
	uint64_t oldest = newest ? newest->step : 0;
	char hint[(SLOT_COUNT_MAX + 1) * 21 + 64];

	for (uint32_t i = 0; i < versions->slot_count; i++)
		if (is_kept(model, i) && versions->slots[i]->step < oldest)
			oldest = versions->slots[i]->step;
	hint_write(call, model, hint, sizeof hint);
	return reason_set(&call->reason, STATUS_ENOVERSION,
	                  "model '%.80s' keeps no version of step %" PRIu64 " or earlier: the oldest of its %" PRIu32
	                  " slots holds step %" PRIu64 "%s%.150s%.180s", model->name, step, versions->slot_count, oldest,
	                  looked ? ", and on disk is " : "", looked ? order->reason.text : "", hint);
}

static struct rollback_target target_in_slot(const struct model *model, uint32_t slot)
{
	const struct slot_header *header = model->versions.slots[slot];

	return (struct rollback_target){ false, slot, header->version, header->step, header->updates, false };
}

static struct rollback_target target_on_disk(const struct rollback *rollback)
{
	const struct generation *generation = &rollback->generation;

	return (struct rollback_target){ true, rollback->slot, generation->version, generation->step, generation->updates,
	                                 false };
}

/* The version that was read into the slot being written. */
static struct rollback_target target_filled(const struct model *model)
{
	const struct rollback *rollback = &model->rollback;
	struct rollback_target target;

	if (rollback->source == 0)
		return target_on_disk(rollback);
	target = target_in_slot(model, (uint32_t)rollback->source - 1);
	target.slot = rollback->slot;
	return target;
}

/* Whether what the model was before the latest change of its tensors, ranks or profiles is asked for, and nothing else. */
static bool is_before_change(const struct call *call)
{
	return call->request->present & REQUEST_HAS(before_change) && call->request->before_change;
}

/* The slot in question, or -1. */
static int32_t kept(const struct call *call, const struct model *model, uint64_t step)
{
	const struct slot_header *old_average = model->versions.slots[model->slot_count];

	if (!is_before_change(call))
		return versions_kept(&model->versions, step, &model->facts);
	return old_average && old_average->step <= step ? (int32_t)model->slot_count : -1;
}

/* Chooses between the versions in memory and on disk, once the disk has been looked at. */
static int choose(struct call *call, struct model *model, uint64_t step, struct rollback_target *ret_target)
{
	struct rollback *rollback = &model->rollback;
	int32_t slot;
	int code;

	if (!call->awaited)
		call->awaited = ++call->service->asks;
	call->waits = model;
	if (rollback->state != ROLLBACK_IDLE && rollback->asker != call->awaited)
		return CALL_WAIT;
	slot = kept(call, model, step);
	switch (rollback->state) {
	case ROLLBACK_IDLE:
		if (!is_before_change(call) && disk_matters(call->service, model, slot))
			return seek(call, model, step);
		rollback->asker = call->awaited;
		rollback->state = ROLLBACK_SOUGHT;
		break;
	case ROLLBACK_SEEKING:
	case ROLLBACK_MAKING:
	case ROLLBACK_FILLING:
	case ROLLBACK_COPYING:
		return CALL_WAIT;
	case ROLLBACK_FAILED:
		return reason_set(&call->reason, rollback->error, "%s", rollback->order->reason.text[0]
		                                                        ? rollback->order->reason.text
		                                                        : status_text(rollback->error));
	case ROLLBACK_SOUGHT:
		break;
	case ROLLBACK_FILLED:
		*ret_target = target_filled(model);
		return 0;
	}
	if (rollback->found && (slot < 0 || rollback->generation.version > model->versions.slots[slot]->version)) {
		code = fit(model, &call->reason);
		if (!code)
			*ret_target = target_on_disk(rollback);
		return code;
	}
	if (slot < 0)
		return nothing(call, model, step);
	*ret_target = target_in_slot(model, (uint32_t)slot);
	return 0;
}

int rollback_look(struct call *call, struct model *model, uint64_t step, struct rollback_target *ret_target)
{
	int code = choose(call, model, step, ret_target);

	if (code != CALL_WAIT)
		rollback_drop(call->service, model, call->awaited);
	return code;
}

static int fill(struct call *call, struct model *model)
{
	int code = rollback_slot_fill(call, model);

	if (code)
		return code;
	submit(call->service, call->now, model, FILE_FILL);
	return CALL_WAIT;
}

void rollback_copied(struct service *service, struct model *model)
{
	rollback_slot_copied(model);
	if (model->state == MODEL_DRAINING)
		end(service, model);
}

int rollback_reach(struct call *call, struct model *model, uint64_t step, struct rollback_target *ret_target)
{
	struct rollback *rollback = &model->rollback;
	struct rollback_target target;
	int code = choose(call, model, step, &target);

	if (code == CALL_WAIT)
		return code;
	if (!code && rollback->state != ROLLBACK_FILLED) {
		call->waits = model;
		/*
		 * While the request is decided no update may begin. The model is marked as changed once: touching it handles
		 * the request again.
		 */
		if (!rollback->holds)
			service_mark_changed(call->service, model);
		rollback->holds = true;
		if (!target.on_disk && (int32_t)target.slot == model->versions.current)
			code = 0;
		else if (model->update.applying || on_disk_writes_old(model) ||
		         (!target.on_disk && versions_pinned(&model->versions, target.slot)))
			code = CALL_WAIT;
		else if (target.on_disk)
			code = fill(call, model);
		else if (target.slot == model->slot_count)
			code = rollback_slot_wait(call, model, target.slot);
		else if (versions_lease_count(&model->versions, target.slot) > 0)
			code = rollback_slot_copy(call, model, target.slot);
	}
	if (!code)
		*ret_target = target;
	else if (code != CALL_WAIT)
		rollback_drop(call->service, model, call->awaited);
	return code;
}

/* ---- taking ------------------------------------------------------------------------------------------------------ */

void rollback_take(struct service *service, const struct instant *now, struct model *model,
                   const struct rollback_target *target, const char *change)
{
	struct rollback *rollback = &model->rollback;
	struct old_average old_average = {
		.memory = rollback->memory,
		.geometry = rollback->geometry,
		.sources = rollback->sources,
	};
	struct update_back back = {
		.change = change,
		.slot = target->slot,
		.generation = target->on_disk ? &rollback->generation : NULL,
		.old_average = target->on_disk && rollback->geometry ? &old_average : NULL,
	};

	update_rewind(model, &service->host, now, &back, &service->counters);
	if (back.old_average) {
		rollback->memory = (struct memory){ 0 };
		rollback->geometry = NULL;
		rollback->sources = NULL;
	}
	scored_back(service, now, model, target->step, target->sets_aside);
	saved_state_note(model);
	/* The slot is no longer being written. */
	model->rollback.state = ROLLBACK_SOUGHT;
	end(service, model);
	archive_back(service, now, model, target->step);
	/* Behind a change of tensors another update follows at once, which must not wait for the disk. */
	if (target->on_disk || target->slot != model->slot_count)
		checkpoint_hasten(service, model);
}
