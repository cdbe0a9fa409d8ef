/*
 * Views: which version a reader gets, and how it is handed over on this host; remote_lease.c has those over the network.
 */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/model.h"
#include "daemon/core/catalog/steps.h"
#include "daemon/core/lifecycle/read_notes.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/requests/excerpt.h"
#include "daemon/core/requests/resolve.h"
#include "daemon/core/requests/stored.h"

int call_profile(struct call *call, const struct model *model, const struct geometry *geometry, uint32_t *ret_index)
{
	const struct request *request = call->request;
	char shown[PROFILE_NAME_BYTES_MAX + 1], known[300] = "";

	if (!(request->present & REQUEST_HAS(profile))) {
		*ret_index = 0;
		return 0;
	}
	for (uint32_t p = 0; p < geometry->profile_count; p++) {
		size_t used = strlen(known);

		if (text_equal(request->profile, geometry->profiles[p].name)) {
			*ret_index = p;
			return 0;
		}
		snprintf(known + used, sizeof known - used, "%s%s", used ? ", " : "", geometry->profiles[p].name);
	}
	if (profile_name_check(request->profile.bytes, request->profile.count, &call->reason) != 0)
		return STATUS_ENAME;
	(void)text_copy(request->profile, shown, sizeof shown);
	for (uint32_t p = 0; p < model->geometry->profile_count; p++)
		if (strcmp(model->geometry->profiles[p].name, shown) == 0)
			return reason_set(&call->reason, STATUS_ENOVERSION,
			                  "profile '%s' of model '%s' has no version yet: its EMA starts with the "
			                  "next update; available profiles: %s",
			                  shown, model->name, known);
	return reason_set(&call->reason, STATUS_ENOPROFILE, "model '%s' has no profile '%s'; it has: %s", model->name,
	                  shown, known);
}

static int view_late(struct call *call, const struct model *model, const struct slot_header *newest)
{
	if (!newest)
		return reason_set(&call->reason, STATUS_ENOVERSION,
				  "model '%s' has no averaged version yet: wait for the trainer's first update",
				  model->name);
	return call_step_late(call, model->name, newest->step);
}

/* Says that a step is not in memory, and which steps are. */
static int step_missing(struct call *call, const struct model *model)
{
	const struct versions *versions = &model->versions;
	char steps[200] = "";

	for (uint64_t step = UINT64_MAX; ;) {
		int32_t slot = versions_kept(versions, step, &model->facts);
		size_t used = strlen(steps);

		if (slot < 0)
			break;
		step = versions->slots[slot]->step;
		snprintf(steps + used, sizeof steps - used, "%s%" PRIu64, used ? ", " : "", step);
		if (step-- == 0)
			break;
	}
	reason_set(&call->reason, 0,
	           "step %" PRIu64 " of '%s' is no longer in memory; available steps: %s",
	           call->request->step, model->name, steps);
	(void)steps_name_archived(call->service, &call->viewer, model->name, call->request->step, &call->reason);
	return STATUS_ENOVERSION;
}

/*
 * Whether a version that is to be kept could be written now, while updates go on. If its reader held it while another
 * version is being written, updates would have to wait for one of the two.
 */
static bool can_keep_now(const struct call *call, struct model *model)
{
	if (growth_slot_prepare(model)) {
		if (model->growth.wish == GROWTH_WANTED)
			service_mark_changed(call->service, model);
		return false;
	}
	return !on_disk_busy(model) || versions_pinned(&model->versions, (uint32_t)model->versions.current);
}

/*
 * The profiles of the newest version that still have abandoned values, under the step at which the run resumes. Only the
 * trainer's own process gets those, because it would wait for itself.
 */
static uint32_t unseeded_of(const struct call *call, const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	if (model->facts.unseeded == 0 || newest->step != model->facts.step || call_is_from_trainer(call, model) ||
	    lineage_abandons(&model->facts.lineage, newest->version, newest->step))
		return 0;
	for (uint32_t r = 0; r < model->world; r++)
		if (call->exchange->peer.pid > 0 && model->ranks[r].trainer.pid == call->exchange->peer.pid)
			return 0;
	return model->facts.unseeded;
}

/* A reader of one profile may have been given a version in the middle of a resume, and ask for another of its step. */
static int slot_check(struct call *call, struct model *model, uint32_t profile, int32_t *slot)
{
	const int32_t current = model->versions.current;

	if (model->slot_unseeded[*slot] & UINT32_C(1) << profile &&
	    model->versions.slots[*slot]->step == model->versions.slots[current]->step)
		*slot = current;
	if (*slot != current)
		return 0;
	model->slot_unseeded[current] = unseeded_of(call, model);
	if (!(model->slot_unseeded[current] & UINT32_C(1) << profile))
		return 0;
	call->waits = model;
	return !call->expired ? CALL_WAIT
			      : reason_set(&call->reason, STATUS_ETIMEOUT,
					   "'%s' is being resumed, and this profile is not loaded yet: try again", model->name);
}

int call_version(struct call *call, struct version *ret_version)
{
	const struct request *request = call->request;
	bool is_exact = request->present & REQUEST_HAS(step);
	bool waits = (is_exact || request->present & REQUEST_HAS(min_step)) && request->present & REQUEST_HAS(timeout_ms);
	uint64_t min_step = is_exact ? request->step : request->present & REQUEST_HAS(min_step) ? request->min_step : 0;
	const struct slot_header *newest;
	struct model *model;
	uint32_t profile = 0;
	int32_t slot;
	int code = call_model(call, &model);

	if (code)
		return code;
	newest = versions_newest(&model->versions);
	/* A profile that is wanted but not yet there comes with the next version. */
	if (waits && !call->expired &&
	    call_profile(call, model, model_newest_geometry(model), &profile) == STATUS_ENOVERSION) {
		call->waits = model;
		return CALL_WAIT;
	}
	code = call_profile(call, model, model_newest_geometry(model), &profile);
	if (code)
		return code;
	/* Asked before the step has come, so that a further slot is there by then. */
	if (request->to_keep && newest && !can_keep_now(call, model) && newest->step >= min_step) {
		call->waits = model;
		return CALL_WAIT;
	}
	if (!newest || newest->step < min_step) {
		if (!waits || call->expired)
			return view_late(call, model, newest);
		call->waits = model;
		return CALL_WAIT;
	}
	slot = is_exact ? resolve_slot(call, model, request->step) : model->versions.current;
	if (slot < 0)
		return step_missing(call, model);
	code = slot_check(call, model, profile, &slot);
	if (code)
		return code;
	code = call_profile(call, model, model_slot_geometry(model, (uint32_t)slot), &profile);
	if (!code)
		reads_note(model, (uint32_t)slot, profile);
	if (model->reads.is_unwritten)
		read_notes_settle(call->service, call->now, model);
	*ret_version = (struct version){ .model = model, .slot = (uint32_t)slot, .profile = profile };
	return code;
}

int view_handle(struct call *call)
{
	struct attachment attachment;
	struct reply reply = { 0 };
	const struct geometry *geometry;
	const struct slot_header *header;
	const struct memory *memory;
	struct excerpt excerpt;
	struct version version;
	int code = stored_view(call);

	if (code != STORED_PASS)
		return code;
	code = call_version(call, &version);
	if (code)
		return code;
	/* A reader that has the version already only asks for more of it. */
	if (!versions_holds(&version.model->versions, call->exchange->peer.id, version.slot))
		call->service->counters.views_opened++;
	code = versions_lease_slot(&version.model->versions, version.slot, call->exchange->peer.id, call->now->monotonic_ms);
	if (code)
		return code;
	excerpt = excerpt_make(call, &version);
	header = version.model->versions.slots[version.slot];
	geometry = model_slot_geometry(version.model, version.slot);
	memory = model_slot_memory(version.model, version.slot);
	attachment = (struct attachment){ .fd = memory->fd_read_only, .body = excerpt.bytes, .body_bytes = excerpt.count };
	reply_set(&reply, version, header->version);
	reply_set(&reply, step, header->step);
	reply_set(&reply, segment, header->segment.segment);
	reply_set(&reply, segment_bytes, memory->bytes);
	reply_set(&reply, fence, header->fence);
	reply_set(&reply, lease_ms, call->service->settings.lease_min_ms);
	reply_set(&reply, profile_index, version.profile);
	reply_set(&reply, region_offset, geometry->region_offsets[version.profile]);
	reply_set(&reply, region_bytes, geometry->images[version.profile]->image_bytes);
	reply_set(&reply, average_id, facts_origin(&version.model->facts));
	reply_set(&reply, branch, model_slot_branch(version.model, version.slot));
	reply_set(&reply, tensor_count, geometry->images[version.profile]->tensor_count);
	call_reply(call, &reply, &attachment);
	free(excerpt.bytes);
	return 0;
}
