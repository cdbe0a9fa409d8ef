/*
 * Requests that write to the state directory, or go back to what is there: checkpoint, checkpoint_keep, rollback.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/lifecycle/claims.h"
#include "daemon/core/lifecycle/rollback.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/update/update.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"

static int check(struct call *call, const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	char on_disk[32] = "nothing";

	if (!newest)
		return reason_set(&call->reason, STATUS_ENOVERSION,
		                  "model '%s' has no averaged version yet: try again after its first update",
		                  model->name);
	if (!checkpoint_lacks_version(call->service, model))
		return 0;
	if (model->checkpoint.version > 0)
		snprintf(on_disk, sizeof on_disk, "step %" PRIu64, model->checkpoint.step);
	return reason_set(&call->reason, STATUS_EBUSY,
	                  "model '%s' cannot be saved to disk until its next update, because its list of tensors "
	                  "changed at step %" PRIu64 ". Update the EMA once, and retry (on disk: %s)",
	                  model->name, newest->step, on_disk);
}

static int answer_of(struct call *call, const struct model *model)
{
	if (model->checkpoint.answer == 0)
		return 0;
	return reason_set(&call->reason, model->checkpoint.answer, "%s: %s", model->name, model->checkpoint.error.text);
}

/* As checkpoint_request. Unless the trainer itself waits for the answer, updates go on meanwhile, and need a slot. */
static bool is_written(struct call *call, struct model *model, uint64_t ticket)
{
	if (!call->retried && call->request->client != model->segments.records[0].client &&
	    checkpoint_is_behind(call->service, model) && growth_slot_prepare(model))
		service_mark_changed(call->service, model);
	return checkpoint_request(call, model, ticket);
}

/* Has every model written that the peer may train. Models without a version have nothing to write. */
static int all_answer(struct call *call, uint64_t ask)
{
	const struct viewer viewer = viewer_of_peer(&call->service->settings, &call->exchange->peer, ACCESS_PUSH);
	bool waits = false;
	int code = 0;

	LIST_EACH (model, &call->service->models, link) {
		struct reason before = call->reason;
		int wrong;

		if (!model_is_available(model) || !viewer_sees(&viewer, &model->facts.owner) ||
		    (call->request->finished && model_has_trainer(model)))
			continue;
		wrong = check(call, model);
		if (!wrong && !is_written(call, model, ask))
			waits = true;
		else if (!wrong)
			wrong = answer_of(call, model);
		if (code || wrong == STATUS_ENOVERSION)
			call->reason = before;
		else
			code = wrong;
	}
	if (call->request->finished && claims_release(call) == CALL_WAIT)
		waits = true;
	return waits ? CALL_WAIT : code;
}

static int no_state_directory(struct call *call)
{
	return reason_set(&call->reason, STATUS_EARGUMENT, "this daemon has no directory for checkpoints: start emad with --state-dir DIR "
	                  "(or state-dir=DIR in emad.conf)");
}

int checkpoint_handle(struct call *call)
{
	struct reply reply = { 0 };
	struct model *model;
	int code;

	if (!checkpoint_possible(call->service))
		return no_state_directory(call);
	if (!call->retried)
		call->awaited = ++call->service->asks;
	if (call->service->verifying_count > 0 && !call->service->stopping)
		return CALL_WAIT;
	if (!(call->request->present & REQUEST_HAS(model))) {
		code = all_answer(call, call->awaited);
	} else {
		code = call_model(call, &model);
		if (!code)
			code = check(call, model);
		if (!code)
			code = is_written(call, model, call->awaited) ? answer_of(call, model) : CALL_WAIT;
		/* A job that ends waits for its last snapshot= files with this request, which reports their progress. */
		if (!code && !model_has_trainer(model) && model->snapshots.writing && !call->expired) {
			call->waits = model;
			code = CALL_WAIT;
		}
		if (!code) {
			reply_set(&reply, version, model->checkpoint.version);
			reply_set(&reply, step, model->checkpoint.step);
		}
	}
	if (!code)
		call_reply(call, &reply, NULL);
	return code;
}

static int mark_submit(struct call *call, const struct model *model)
{
	struct store_job *job = store_job_create(JOB_MARK, model->name, model);

	if (job)
		job->mark = (struct job_mark){ .step = call->request->step, .keep = call->request->keep };
	return store_submit_for(call, job);
}

int checkpoint_keep_handle(struct call *call)
{
	const struct store_job *job = NULL;
	struct reply reply = { 0 };
	struct model *model;
	int code = call_model(call, &model);

	if (!code)
		code = checkpoint_possible(call->service) ? store_result(call, &job) : no_state_directory(call);
	if (code || !job)
		return code ? code : mark_submit(call, model);
	if (job->status == STATUS_ENOVERSION)
		return reason_set(&call->reason, job->status, "'%s' has no checkpoint of step %" PRIu64 "; on disk: %s",
		                  model->name, call->request->step, job->reason.text);
	if (job->status != 0)
		return reason_set(&call->reason, job->status, "%s", store_job_message(job));
	reply_set(&reply, step, job->mark.name.step);
	reply_set(&reply, version, job->mark.name.version);
	call_reply(call, &reply, NULL);
	return 0;
}

static struct rollback_outcome outcome_of(const struct rollback_target *target, uint64_t new_version, uint64_t last_step)
{
	return (struct rollback_outcome){ 0, target->version, target->step, target->updates, new_version, last_step, target->on_disk };
}

static int rollback_reply(struct call *call, struct rollback_outcome outcome)
{
	struct reply reply = { 0 };

	reply_set(&reply, version, outcome.new_version);
	reply_set(&reply, step, outcome.step);
	reply_set(&reply, updates, outcome.updates);
	reply_set(&reply, last_step, outcome.last_step);
	reply_set(&reply, taken, outcome.version);
	reply_set(&reply, source, text_of(outcome.is_from_disk ? "disk" : "memory"));
	call_reply(call, &reply, NULL);
	return 0;
}

/* Answers when the rollback is on disk. Until then a crash would undo it. */
static int rollback_confirm(struct call *call, struct model *model)
{
	call->waits = model;
	if (!model_is_forking(model))
		return rollback_reply(call, model->rolled_back);
	if (model->checkpoint.failure_count == 0)
		return CALL_WAIT;
	return reason_set(&call->reason, model->checkpoint.answer,
	                  "the EMA of '%s' is rolled back in memory, but not on disk yet, so a crash could undo the "
	                  "rollback. The daemon keeps retrying after this error: %s",
	                  model->name, model->checkpoint.error.text);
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
		return looks ? reason_set(&call->reason, STATUS_EARGUMENT,
		                          "restoring an archived run cannot be combined with dry_run: the model's "
		                          "history lists the archived runs")
		             : runs_restore(call);
	code = call_model(call, &model);
	if (code)
		return code;
	if (call->awaited && model->rolled_back.ticket == call->awaited)
		return rollback_confirm(call, model);
	newest = versions_newest(&model->versions);
	if (!newest)
		return reason_set(&call->reason, STATUS_ENOVERSION,
		                  "model '%s' has no averaged version yet: try again after its first update",
		                  model->name);
	if (!looks && (code = call_check_idle(call, model)) != 0) {
		rollback_drop(call->service, model, call->awaited);
		return code;
	}
	code = looks ? rollback_look(call, model, call->request->step, &target)
	              : rollback_reach(call, model, call->request->step, &target);
	if (code)
		return code;
	newest = versions_newest(&model->versions);
	last_step = newest->step;
	last_version = newest->version;
	if (looks || target.version == last_version) {
		rollback_drop(call->service, model, call->awaited);
		return rollback_reply(call, outcome_of(&target, last_version, last_step));
	}
	for (uint32_t r = 0; r < model->world; r++)
		update_drop_ready(model, r, "the EMA was rolled back to an earlier step on request",
		                  &call->service->counters);
	(void)rollback_take(call->service, call->now, model, &target, "rolled back");
	call->service->counters.rewinds++;
	service_event(call->service, EVENT_NOTICE, model->name, 0,
	              "%s: rolled back on request from step %" PRIu64 " to step %" PRIu64 ", version %" PRIu64 " %s", model->name,
	              last_step, target.step, target.version, target.on_disk ? "on disk" : "in memory");
	model->rolled_back = outcome_of(&target, versions_newest(&model->versions)->version, last_step);
	model->rolled_back.ticket = call->awaited;
	return rollback_confirm(call, model);
}
