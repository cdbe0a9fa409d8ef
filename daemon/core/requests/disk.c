/*
 * Requests that write to the state directory, or go back to what is there: checkpoint, rollback, remove.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/catalog/stock.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/update/update.h"
#include "daemon/core/requests/disk_query.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/rollback.h"

/* Whether the request of that number has its answer; else call->waits is set. */
static bool is_answered(struct call *call, struct model *model, uint64_t ask)
{
	const struct checkpoint *checkpoint = &model->checkpoint;

	if (checkpoint->asked < ask) {
		on_disk_ask(model, ask);
		checkpoint_settle(call->service, call->now, model);
	}
	if (checkpoint->answered >= ask)
		return true;
	call->waits = model;
	return false;
}

static int check(struct call *call, const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	char on_disk[32] = "nothing";

	if (!newest)
		return reason_set(&call->reason, STATUS_ENOVERSION,
		                  "model '%s' has no averaged version yet: its first snapshot has not been applied",
		                  model->name);
	if (!checkpoint_lacks_version(model))
		return 0;
	if (model->checkpoint.version > 0)
		snprintf(on_disk, sizeof on_disk, "step %" PRIu64, model->checkpoint.step);
	return reason_set(&call->reason, STATUS_EBUSY,
	                  "model '%s' cannot be written now: its profiles or tensors were changed at step %" PRIu64
	                  ", and their average starts with the next push: push once, and retry (on disk: %s)",
	                  model->name, newest->step, on_disk);
}

static int answer_of(struct call *call, const struct model *model)
{
	if (model->checkpoint.answer == 0)
		return 0;
	return reason_set(&call->reason, model->checkpoint.answer, "%s: %s", model->name, model->checkpoint.error.text);
}

/* Has every model written. Models without a version have nothing to write. */
static int all_answer(struct call *call, uint64_t ask)
{
	bool waits = false;
	int code = 0;

	for (struct model *model = call->service->models; model; model = model->next) {
		struct reason before = call->reason;
		int wrong;

		if (!model_is_available(model))
			continue;
		wrong = check(call, model);
		if (!wrong && !is_answered(call, model, ask))
			waits = true;
		else if (!wrong)
			wrong = answer_of(call, model);
		if (code || wrong == STATUS_ENOVERSION)
			call->reason = before;
		else
			code = wrong;
	}
	return waits ? CALL_WAIT : code;
}

int checkpoint_handle(struct call *call)
{
	struct reply reply = { 0 };
	struct model *model;
	int code;

	if (!checkpoint_possible(call->service))
		return reason_set(&call->reason, STATUS_EARGUMENT,
		                  "this daemon has no directory for checkpoints: start emad with --state-dir DIR (or "
		                  "state-dir=DIR in emad.conf)");
	if (!call->retried)
		call->awaited = ++call->service->asks;
	if (!(call->request->present & REQUEST_HAS(model))) {
		code = all_answer(call, call->awaited);
	} else {
		code = call_model(call, &model);
		if (!code)
			code = check(call, model);
		if (!code)
			code = is_answered(call, model, call->awaited) ? answer_of(call, model) : CALL_WAIT;
		if (!code) {
			reply_set(&reply, version, model->checkpoint.version);
			reply_set(&reply, step, model->checkpoint.step);
		}
	}
	if (!code)
		call_reply(call, &reply, NULL);
	return code;
}

static void rollback_reply(struct call *call, const struct rollback_target *target, uint64_t version,
                           uint64_t last_step)
{
	struct reply reply = { 0 };

	reply_set(&reply, version, version);
	reply_set(&reply, step, target->step);
	reply_set(&reply, updates, target->updates);
	reply_set(&reply, last_step, last_step);
	reply_set(&reply, taken, target->version);
	reply_set(&reply, source, text_of(target->on_disk ? "disk" : "memory"));
	call_reply(call, &reply, NULL);
}

/* Puts back what was last set aside of a model. */
static int aside_handle(struct call *call)
{
	struct reply reply = { 0 };
	char name[MODEL_NAME_BYTES_MAX + 1] = "";
	uint64_t step;
	int code = model_name_check(call->request->model.bytes, call->request->model.count, &call->reason);

	if (!code)
		code = text_copy(call->request->model, name, sizeof name);
	if (!code)
		code = ended_return(call, name, &step);
	if (code)
		return code;
	reply_set(&reply, step, step);
	reply_set(&reply, source, text_of("disk"));
	call_reply(call, &reply, NULL);
	return 0;
}

int rollback_handle(struct call *call)
{
	const bool looks = call->request->present & REQUEST_HAS(dry_run) && call->request->dry_run;
	struct rollback_target target;
	const struct slot_header *newest;
	struct model *model;
	uint64_t last_step, last_version;
	int code;

	if (call->request->present & REQUEST_HAS(aside) && call->request->aside)
		return looks ? reason_set(&call->reason, STATUS_EARGUMENT, "aside cannot be combined with dry_run: 'history' lists the "
		                          "archived runs without changing anything")
		             : aside_handle(call);
	code = call_model(call, &model);
	if (code)
		return code;
	newest = versions_newest(&model->versions);
	if (!newest)
		return reason_set(&call->reason, STATUS_ENOVERSION,
		                  "model '%s' has no averaged version yet: its first snapshot has not been applied",
		                  model->name);
	code = looks ? rollback_look(call, model, call->request->step, &target)
	              : rollback_reach(call, model, call->request->step, &target);
	if (code)
		return code;
	newest = versions_newest(&model->versions);
	last_step = newest->step;
	last_version = newest->version;
	if (looks || target.version == last_version) {
		rollback_drop(call->service, model, call->awaited);
		rollback_reply(call, &target, last_version, last_step);
		return 0;
	}
	for (uint32_t r = 0; r < model->world; r++)
		update_drop_ready(model, r, "the average was rolled back to an earlier step on request",
		                  &call->service->counters);
	rollback_take(call->service, call->now, model, &target, "rolled back");
	call->service->counters.rewinds++;
	service_event(call->service, EVENT_NOTICE, model->name, 0,
	              "%s: rolled back on request from step %" PRIu64 " to step %" PRIu64 ", version %" PRIu64 " %s", model->name,
	              last_step, target.step, target.version, target.on_disk ? "on disk" : "in memory");
	rollback_reply(call, &target, versions_newest(&model->versions)->version, last_step);
	return 0;
}

int remove_handle(struct call *call)
{
	struct event about = { .severity = EVENT_NOTICE, .kind = EVENT_MODEL_REMOVED, .pid = call->exchange->peer.pid };
	struct reply reply = { 0 };
	struct model *model;
	int code;

	/* Waits until it is known what is on disk: the model's scored versions are removed with it. */
	if (!call->awaited && !call->expired && !stock_is_known(call->service, call->now)) {
		call->waits = NULL;
		return CALL_WAIT;
	}
	if (disk_query_removes(call, &code))
		return code;
	code = call_model(call, &model);
	if (code)
		return code;
	code = checkpoint_discard(call, model);
	if (code)
		return code;
	about.model = model->name;
	about.step = model->facts.has_step ? model->facts.step : UINT64_MAX;
	service_event_about(call->service, &about, "%s: removed on request", model->name);
	reply_set(&reply, freed_bytes, segments_bytes(model));
	service_remove(call->service, model);
	call_reply(call, &reply, NULL);
	return 0;
}
