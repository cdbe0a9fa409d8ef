/*
 * Looks for a version, reads it if it is on disk, and makes it the newest. See rollback.h.
 */
#include "daemon/core/lifecycle/rollback.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/lifecycle/replace.h"
#include "daemon/core/lifecycle/rollback_slot.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/reading.h"
#include "daemon/core/store/save.h"
#include "daemon/core/store/scored.h"
#include "daemon/core/store/snapshots.h"

static void end(struct service *service, struct model *model)
{
	struct rollback *rollback = &model->rollback;

	if (rollback->state == ROLLBACK_FILLED)
		versions_abandon(&model->versions);
	generation_finish(&rollback->reading.manifest);
	on_disk_slot_drop(rollback, &service->host);
	*rollback = (struct rollback){ .state = ROLLBACK_IDLE };
	service_mark_changed(service, model);
}

/* Whether a rollback has begun, and neither the host nor the workers are busy with it. Only then may it end. */
static bool is_at_rest(const struct rollback *rollback)
{
	return rollback->state == ROLLBACK_SOUGHT || rollback->state == ROLLBACK_FILLED ||
	       rollback->state == ROLLBACK_FAILED;
}

void rollback_sweep(struct service *service, struct model *model)
{
	if (is_at_rest(&model->rollback) && !service_awaited(service, model->rollback.asker))
		end(service, model);
}

void rollback_drop(struct service *service, struct model *model, uint64_t asker)
{
	if (is_at_rest(&model->rollback) && model->rollback.asker == asker)
		end(service, model);
}

/* ---- the disk ---------------------------------------------------------------------------------------------------- */

static void fail(struct rollback *rollback, int code, const char *why)
{
	rollback->state = ROLLBACK_FAILED;
	rollback->error = reason_set(&rollback->reason, code, "%s", why);
}

/* Looks for the newest checkpoint that is older than the one that was tried last. */
static void find(struct service *service, const struct instant *now, struct model *model)
{
	struct rollback *rollback = &model->rollback;

	on_disk_slot_drop(rollback, &service->host);
	rollback->found = false;
	rollback->state = ROLLBACK_SEEKING;
	if (reading_find(service, now, &rollback->reading, model) != 0)
		fail(rollback, -ENOMEM, status_text(-ENOMEM));
}

static void manifest_check(struct service *service, const struct instant *now, struct model *model)
{
	struct rollback *rollback = &model->rollback;
	const struct generation *manifest = &rollback->reading.manifest;

	/* A file system with another run may have been mounted over the model's own. The first release wrote no ids. */
	if (manifest->facts.average_id != 0 && facts_origin(&manifest->facts) != facts_origin(&model->facts))
		reason_set(&rollback->reason, 0, "another run");
	else if (lineage_abandons(&model->facts.lineage, manifest->version, manifest->step))
		find(service, now, model);
	else
		rollback->found = true;
}

/* A checkpoint that is damaged, or was deleted after it had been found, is passed over. */
static void reading_done(struct service *service, const struct instant *now, struct model *model,
			 struct reading *reading, enum reading_result result)
{
	struct rollback *rollback = &model->rollback;
	const bool was_filling = rollback->state == ROLLBACK_FILLING;

	if (was_filling && result != READING_FILLED)
		versions_abandon(&model->versions);
	rollback->state = result == READING_FILLED ? ROLLBACK_FILLED : ROLLBACK_SOUGHT;
	rollback->reason = reading->reason;
	if (model->state == MODEL_DRAINING)
		end(service, model);
	else if (result == READING_DAMAGED || (was_filling && reading->status == -ENOENT))
		find(service, now, model);
	else if (reading->status != 0)
		fail(rollback, reading->status, reading->reason.text);
	else if (result == READING_FOUND)
		manifest_check(service, now, model);
	save_ended(service, now, model);
}

/* Whether a newer version than that of a slot (-1: none) may be on disk, of this very average. */
static bool disk_matters(const struct service *service, const struct model *model, int32_t slot)
{
	return checkpoint_possible(service) && (model->checkpoint.owns || model_is_forking(model)) &&
	       (slot < 0 || model->checkpoint.version > model->versions.slots[slot]->version);
}

static int seek(struct call *call, struct model *model, uint64_t step)
{
	struct rollback *rollback = &model->rollback;

	reading_init(&rollback->reading, model->name, NULL, step);
	rollback->reading.done = reading_done;
	rollback->asker = call->awaited;
	find(call->service, call->now, model);
	return rollback->state == ROLLBACK_FAILED ? rollback->error : CALL_WAIT;
}

/* ---- choosing ---------------------------------------------------------------------------------------------------- */

/* Whether what was found can be read: into one of the slots, or, where it has other profiles, into one of its geometry. */
static int fit(struct model *model, struct reason *reason)
{
	const struct generation *generation = &model->rollback.reading.manifest;
	struct profile profiles[PROFILE_COUNT_MAX];
	struct geometry *geometry;
	struct reason difference = { "" };
	int code = model->rollback.geometry ? 0 : manifest_compare(model->manifest, generation->manifest, &difference);

	if (code == -ENOMEM || model->rollback.geometry)
		return code;
	if (code)
		return reason_set(reason, STATUS_EMANIFEST,
		                  "cannot roll back to step %" PRIu64 ", whose checkpoint has other tensors than the "
		                  "current model (%.200s). To use that checkpoint, import its files as a new model",
		                  generation->step, difference.text);
	for (uint32_t p = 0; p < generation->profile_count; p++)
		profiles[p] = generation->profiles[p].profile;
	code = geometry_create(model->manifest, profiles, generation->profile_count, MODEL_METADATA_BYTES, &geometry,
	                       reason);
	if (code)
		return code;
	code = reading_check_sizes(&model->rollback.reading, geometry, reason);
	if (code || geometry_fits(geometry, model->geometry))
		geometry_destroy(geometry);
	else
		model->rollback.geometry = geometry;
	return code;
}

/* Whether a slot holds a version that can be gone back to. */
static bool is_kept(const struct model *model, uint32_t slot)
{
	const struct slot_header *header = model->versions.slots[slot];

	return header && header->version != 0 && !lineage_abandons(&model->facts.lineage, header->version, header->step);
}

/* What the sentence ends with: what to do instead, or what else there is. */
static void hint_write(const struct call *call, const struct model *model, char *hint, size_t hint_bytes)
{
	const struct versions *versions = &model->versions;
	const struct slot_header *newest = versions_newest(versions);
	size_t used;

	if (call->request->operation == OP_REGISTER) {
		snprintf(hint, hint_bytes,
		         ". To keep the EMA of step %" PRIu64 " and train on, pass rewind=continue",
		         newest ? newest->step : 0);
		return;
	}
	used = (size_t)snprintf(hint, hint_bytes, ". Steps in memory:");
	for (uint32_t i = 0; i <= versions->slot_count; i++)
		if (is_kept(model, i))
			used += (size_t)snprintf(hint + used, hint_bytes - used, " %" PRIu64, versions->slots[i]->step);
}

static int nothing(struct call *call, const struct model *model, uint64_t step)
{
	const struct versions *versions = &model->versions;
	const struct slot_header *newest = versions_newest(versions);
	const bool looked = model->rollback.reason.text[0];
	uint64_t oldest = newest ? newest->step : 0;
	char hint[(SLOT_COUNT_MAX + 1) * 21 + 64];

	for (uint32_t i = 0; i < versions->slot_count; i++)
		if (is_kept(model, i) && versions->slots[i]->step < oldest)
			oldest = versions->slots[i]->step;
	hint_write(call, model, hint, sizeof hint);
	return reason_set(&call->reason, STATUS_ENOVERSION,
	                  "cannot roll back: model '%.80s' keeps no version of step %" PRIu64 " or earlier (oldest "
	                  "in memory: step %" PRIu64 "%s%.150s)%.180s",
	                  model->name, step, oldest,
	                  looked ? "; on disk: " : "", model->rollback.reason.text, hint);
}

static struct rollback_target target_in_slot(const struct model *model, uint32_t slot)
{
	const struct slot_header *header = model->versions.slots[slot];

	return (struct rollback_target){ false, slot, header->version, header->step, header->updates, false };
}

static struct rollback_target target_on_disk(const struct rollback *rollback)
{
	const struct generation *generation = &rollback->reading.manifest;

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

	(void)call_ticket(call);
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
		return reason_set(&call->reason, rollback->error, "%s",
		                  rollback->reason.text[0] ? rollback->reason.text : status_text(rollback->error));
	case ROLLBACK_SOUGHT:
		break;
	case ROLLBACK_FILLED:
		*ret_target = target_filled(model);
		return 0;
	}
	if (rollback->found &&
	    (slot < 0 || rollback->reading.manifest.version > model->versions.slots[slot]->version)) {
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

/*
 * Whether going back to a target abandons steps that are archived. Nodes that undo a change of tensors lose only a step that not all of
 * them have taken, and their next update must not wait for the disk.
 */
static bool archives(const struct call *call, const struct model *model, const struct rollback_target *target)
{
	const bool is_old_average = !target->on_disk && target->slot == model->slot_count;

	return target->version != versions_newest(&model->versions)->version && !is_before_change(call) &&
	       !(is_old_average && model_is_averaged_together(model));
}

/* Has the target brought into a slot from which it can be taken. */
static int fetch(struct call *call, struct model *model, const struct rollback_target *target)
{
	const int code = target->archives ? replace_flush_abandoned(call, model) : 0;

	if (code)
		return code;
	if (model->update.applying || on_disk_writes_old(model) || (!target->on_disk && versions_pinned(&model->versions, target->slot)))
		return CALL_WAIT;
	if (target->on_disk)
		return rollback_slot_fill(call, model);
	if (target->slot == model->slot_count)
		return rollback_slot_wait(call, model, target->slot);
	return versions_lease_count(&model->versions, target->slot) > 0 ? rollback_slot_copy(call, model, target->slot) : 0;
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
	if (!code)
		target.archives = archives(call, model, &target);
	if (!code && rollback->state != ROLLBACK_FILLED) {
		call->waits = model;
		/*
		 * While the request is decided no update may begin. The model is marked as changed once: touching it handles
		 * the request again.
		 */
		if (!rollback->holds)
			service_mark_changed(call->service, model);
		rollback->holds = true;
		if (target.on_disk || (int32_t)target.slot != model->versions.current)
			code = fetch(call, model, &target);
	}
	if (!code)
		*ret_target = target;
	else if (code != CALL_WAIT)
		rollback_drop(call->service, model, call->awaited);
	return code;
}

/* ---- taking ------------------------------------------------------------------------------------------------------ */

uint64_t rollback_take(struct service *service, const struct instant *now, struct model *model,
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
		.generation = target->on_disk ? &rollback->reading.manifest : NULL,
		.old_average = target->on_disk && rollback->geometry ? &old_average : NULL,
	};
	/* The new id is saved first. After a crash in between, the later steps must not be thinned out as the run's own. */
	const uint64_t archived_id = target->archives ? replace_fork(service, model, target->step) : 0;

	update_rewind(model, &service->host, now, &back, &service->counters);
	if (back.old_average) {
		rollback->memory = (struct memory){ 0 };
		rollback->geometry = NULL;
		rollback->sources = NULL;
	}
	scored_rewind(service, now, model, target->step);
	saved_state_note(model);
	/* The slot is no longer being written. */
	model->rollback.state = ROLLBACK_SOUGHT;
	end(service, model);
	snapshots_rewind(service, now, model, target->step);
	/* Behind a change of tensors another update follows at once, which must not wait for the disk. */
	if (target->on_disk || target->slot != model->slot_count)
		checkpoint_hasten(service, model);
	return archived_id;
}
