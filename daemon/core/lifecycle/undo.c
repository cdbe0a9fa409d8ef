/*
 * See undo.h.
 */
#include "daemon/core/lifecycle/undo.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/claims.h"
#include "daemon/core/lifecycle/replace.h"
#include "daemon/core/model/owner.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/cleanup.h"
#include "daemon/core/store/job.h"
#include "daemon/core/store/snapshots.h"
#include "proto/util/name.h"

struct undo_hold {
	LIST_ENTRY(undo_hold) link;
	char name[MODEL_NAME_BYTES_MAX + 1];
	uint64_t client, peer;
	bool is_for_registration; /* it ends when that has succeeded */
};

static struct model *model_of(const struct service *service, const char *name)
{
	return service_find(service, name, strlen(name));
}

static struct stored_directory *directory_of(const struct service *service, const char *name, const char *suffix)
{
	return inventory_for_undo(catalog_inventory(service, name), name, suffix);
}

static void provisional_set(struct model *model, bool is_provisional)
{
	if (!model || model->facts.provisional == is_provisional)
		return;
	model->facts.provisional = is_provisional;
	model->facts.evaluated = false;
	saved_state_note(model);
}

/* ---- holds ------------------------------------------------------------------------------------------------------- */

/* client: NULL for any. */
static struct undo_hold *hold_find(const struct service *service, const char *name, const uint64_t *client)
{
	LIST_EACH (hold, &service->undo_holds, link)
		if (strcmp(hold->name, name) == 0 && (!client || hold->client == *client))
			return hold;
	return NULL;
}

static void hold_end(struct undo_hold *hold)
{
	LIST_REMOVE(hold, link);
	free(hold);
}

static void holds_end(struct service *service, const char *name)
{
	LIST_EACH (hold, &service->undo_holds, link)
		if (strcmp(hold->name, name) == 0)
			hold_end(hold);
}

static int hold_take(struct call *call, const char *name)
{
	struct undo_hold *hold = NULL;

	/* One for each connection and name, so that no peer can fill the memory with them. */
	LIST_EACH (other, &call->service->undo_holds, link)
		if (other->peer == call->exchange->peer.id && strcmp(other->name, name) == 0)
			hold = other;
	if (!hold) {
		hold = calloc(1, sizeof *hold);
		if (!hold)
			return -ENOMEM;
		(void)snprintf(hold->name, sizeof hold->name, "%s", name);
		hold->peer = call->exchange->peer.id;
		hold->is_for_registration = call->request->operation == OP_REGISTER;
		LIST_INSERT_HEAD(&call->service->undo_holds, hold, link);
	}
	hold->client = call->request->client;
	return 0;
}

int undo_hold(struct call *call, const char *name)
{
	if (!catalog_undo_note(call->service, name))
		return 0;
	catalog_find(call->service, name)->has_failed_undo = false;
	provisional_set(model_of(call->service, name), true);
	return hold_take(call, name);
}

void undo_release(struct call *call, const char *name)
{
	struct undo_hold *hold;

	while ((hold = hold_find(call->service, name, &call->request->client)) != NULL)
		hold_end(hold);
}

void undo_finish(struct service *service)
{
	LIST_EACH (hold, &service->undo_holds, link)
		hold_end(hold);
}

/* ---- jobs -------------------------------------------------------------------------------------------------------- */

static void applied_log(struct service *service, const struct store_job *job)
{
	const struct job_undo *undo = &job->undo;

	if (job->status == STATUS_ESHUTDOWN)
		return;
	if (job->status != 0 && undo->noted_count > 0)
		service_event(service, EVENT_ERROR, job->name, job->status,
			      "%s: a job loaded a checkpoint, which archived the run, and exited without training. "
			      "The run is still archived (%s). Restore run %016" PRIx64 " with emactl's rollback "
			      "command",
			      job->name, store_job_message(job), undo->noted[0].id);
	else if (job->status != 0)
		service_event(service, EVENT_ERROR, job->name, job->status,
			      "%s: a job loaded a checkpoint, which archived the run, and exited without training. "
			      "The run is still archived (%s). Restore it with emactl's history and rollback commands",
			      job->name, store_job_message(job));
	else if (undo->noted_count > 0)
		service_event(service, job->reason.text[0] ? EVENT_WARNING : EVENT_NOTICE, job->name, 0,
			      "%s: the new job has %s before its first update, so the previous run %016" PRIx64 " is "
			      "restored, at step %" PRIu64 "%s%s",
			      job->name, undo->may_return ? "died" : "ended", undo->noted[0].id, undo->step,
			      job->reason.text[0] ? ", but " : "", job->reason.text);
}

static void done(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct stored_directory *note = directory_of(service, job->name, STORED_UNDO);
	const enum undo_action action = job->undo.action;

	(void)model;
	if (action == UNDO_APPLY || action == UNDO_RETURN)
		load_note_forget(service, job->name);
	if (action == UNDO_APPLY)
		applied_log(service, job);
	if (action == UNDO_BEGIN)
		provisional_set(model_of(service, job->name), job->status == 0 && job->undo.noted_count > 0);
	if (!note && action != UNDO_CANCEL)
		holds_end(service, job->name);
	/* After a failed undo the note goes on protecting the run. Otherwise it is void, even if it could not be
	 * deleted. */
	if (note) {
		const bool is_failure = action == UNDO_APPLY && job->status != 0;

		catalog_find(service, job->name)->has_failed_undo = is_failure;
		note->is_dropped = action == UNDO_CANCEL || (action == UNDO_APPLY && !is_failure);
	}
	if (action == UNDO_APPLY || action == UNDO_CANCEL)
		cleanup_schedule(service, now);
}

static struct store_job *job_create(const char *name, enum undo_action action)
{
	struct store_job *job = store_job_create(JOB_UNDO, name, NULL);

	if (job) {
		job->undo.action = action;
		job->done = done;
	}
	return job;
}

int undo_begin(struct call *call, const char *name)
{
	struct model *model = model_of(call->service, name);
	int code;

	call->waits = model;
	if (model && !model_is_available(model))
		return CALL_WAIT;
	code = model ? checkpoint_flush(call, model) : 0;
	if (!code)
		code = hold_take(call, name);
	return code ? code : store_submit_for(call, job_create(name, UNDO_BEGIN));
}

void undo_cancel(struct service *service, const struct instant *now, const char *name)
{
	struct stored_directory *note = directory_of(service, name, STORED_UNDO);
	struct model *model = model_of(service, name);
	struct store_job *job;

	if (model && model->facts.provisional)
		service_mark_changed(service, model);
	provisional_set(model, false);
	if (model)
		snapshots_rewind_if_due(service, now, model);
	holds_end(service, name);
	if (!note || note->is_dropped)
		return;
	note->is_dropped = true;
	catalog_outdate(service, name);
	catalog_wake(service);
	/* Without memory for the job the note stays, and the next checkpoint makes it void. */
	job = job_create(name, UNDO_CANCEL);
	if (job)
		store_submit(service, now, job);
}

void undo_registering(struct call *call, struct model *model)
{
	struct service *service = call->service;
	const struct stored_directory *undone = directory_of(service, model->name, STORED_UNDONE);
	struct undo_hold *hold = hold_find(service, model->name, &call->request->client);

	model->facts.provisional = catalog_undo_note(service, model->name) != NULL;
	if (hold && hold->is_for_registration)
		hold_end(hold);
	if (undone && undone->state != STORED_LISTED && !store_is_moving(service, model->name))
		cleanup_directory(service, call->now, undone);
}

/* ---- undoing ----------------------------------------------------------------------------------------------------- */

static bool is_registering(const struct service *service, const struct model *model)
{
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->operation == OP_REGISTER && !waiting->awaits_claim && waiting->model == model->id)
			return true;
	return false;
}

/* A remote trainer without a connection counts until the next job locks the name, which must find the stored run. */
static bool has_trainer(const struct service *service, const struct model *model)
{
	LIST_EACH (lock, &service->name_locks, link)
		if (strcmp(lock->name, model->name) == 0 && owner_equal(&lock->owner, &model->facts.owner))
			return model_has_connected_trainer(model);
	return model_has_known_trainer(model);
}

/* Whether the name has a note, and nobody is left of its job. Trainers of an earlier daemon may have ended with it. */
static bool is_due(const struct service *service, const char *name)
{
	const struct model *model = model_of(service, name);

	if (model && (has_trainer(service, model) || is_registering(service, model)))
		return false;
	return !service->stopping && catalog_undo_note(service, name) && !hold_find(service, name, NULL) &&
	       !catalog_holder(service, name);
}

/* Whether nothing is being done to the name. Its last checkpoint may have other processes' scores. */
static bool is_settled(const struct service *service, const char *name)
{
	const struct model *model = model_of(service, name);

	if (store_is_moving(service, name) || (!model && load_note_is_reading(service, name)))
		return false;
	if (!model)
		return true;
	return model_is_available(model) && !model->successor && !model_is_updating(model) && !on_disk_busy(model) &&
	       checkpoint_due_ms(service, model) != 0;
}

static bool has_seen_all_leave(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++) {
		const struct trainer *trainer = &model->ranks[r].trainer;

		if (!trainer_has_left(trainer) || (trainer->is_remote && !trainer->has_released))
			return false;
	}
	return true;
}

/* Takes the name's model out of memory, and returns the job that does the rest. NULL: out of memory. */
static struct store_job *apply_job_create(struct service *service, const char *name)
{
	struct model *model = model_of(service, name);
	struct store_job *job = job_create(name, UNDO_APPLY);

	if (job)
		job->undo.may_return = !model || !has_seen_all_leave(model);
	if (job && model)
		service_remove(service, model);
	return job;
}

static bool has_failed(const struct service *service, const char *name)
{
	return catalog_find(service, name)->has_failed_undo;
}

static bool apply(struct service *service, const struct instant *now, const char *name)
{
	struct store_job *job = apply_job_create(service, name);

	if (job)
		store_submit(service, now, job);
	return job != NULL;
}

static void apply_if_due(struct service *service, const struct instant *now, const char *name)
{
	if (is_due(service, name) && !has_failed(service, name) && is_settled(service, name))
		(void)apply(service, now, name);
}

void undo_sweep(struct service *service, const struct instant *now, struct model *model)
{
	if (model->facts.provisional && model_has_name(model) && !model_has_trainer(model) &&
	    model_is_available(model) && model_was_registered(model))
		apply_if_due(service, now, model->name);
}

void undo_peer_gone(struct service *service, const struct instant *now, uint64_t peer)
{
	LIST_EACH (hold, &service->undo_holds, link) {
		if (hold->peer != peer)
			continue;
		LIST_REMOVE(hold, link);
		apply_if_due(service, now, hold->name);
		free(hold);
	}
}

static int settling_await(struct call *call, const char *name)
{
	call->waits = store_is_moving(call->service, name) ? NULL : model_of(call->service, name);
	return CALL_WAIT;
}

int undo_admit(struct call *call, struct text text)
{
	struct service *service = call->service;
	char name[MODEL_NAME_BYTES_MAX + 1];
	int code;

	if (model_name_check(text.bytes, text.count, NULL) != 0 || text_copy(text, name, sizeof name) != 0 ||
	    !is_due(service, name) || has_failed(service, name))
		return 0;
	code = claims_admit(call, text, CLAIM_TO_CHANGE);
	call->reason.text[0] = '\0';
	if (code)
		return code == CALL_WAIT ? code : 0;
	if (!is_due(service, name) || (is_settled(service, name) && !apply(service, call->now, name)))
		return 0;
	call->awaits_claim = !call->retried;
	return settling_await(call, name);
}

int undo_retry(struct call *call, const char *name)
{
	if (!is_due(call->service, name))
		return 0;
	if (!is_settled(call->service, name))
		return settling_await(call, name);
	return store_submit_for(call, apply_job_create(call->service, name));
}

/* ---- a job that was taken for dead ------------------------------------------------------------------------------- */

bool undo_is_known(struct call *call, const struct model *model)
{
	return !directory_of(call->service, model->name, STORED_UNDONE) ||
	       catalog_knows(call->service, call->now, model->name);
}

bool undo_has_displaced(const struct service *service, const struct model *model, uint64_t run)
{
	const struct inventory *inventory = catalog_inventory(service, model->name);
	const size_t index = inventory_seek(inventory, model->name, run);

	return run != model->facts.average_id && !model_was_registered(model) &&
	       directory_of(service, model->name, STORED_UNDONE) && index < inventory_end(inventory, model->name) &&
	       inventory->items[index]->summary.run.id == run;
}

int undo_return(struct call *call, struct model *model, uint64_t run)
{
	struct store_job *job;
	int code = replace_flush(call, model);

	if (!code)
		code = hold_take(call, model->name);
	if (code)
		return code;
	job = job_create(model->name, UNDO_RETURN);
	if (job) {
		job->undo.returning_id = run;
		service_remove(call->service, model);
	}
	return store_submit_for(call, job);
}
