/*
 * See replace.h.
 */
#include "daemon/core/lifecycle/replace.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/handover.h"
#include "daemon/core/model/average_id.h"
#include "daemon/core/model/ranks/rank.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/cleanup.h"
#include "daemon/core/store/room.h"
#include "daemon/core/store/save.h"

/* ---- a copy ------------------------------------------------------------------------------------------------------ */

static void copied(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	if (room_retry(service, now, model, job))
		return;
	model->scored.writing = NULL;
	if (job->status == 0) {
		service->counters.checkpoints_written++;
		model->scored.copied_version = job->save.name.version;
		notice_add(&model->notice, NOTICE_ARCHIVED,
		           "the EMA's settings or tensors have changed, so a copy of the old EMA (step %" PRIu64 ") "
		           "is archived as run %016" PRIx64,
		           job->save.name.step, job->save.run.id);
		service_event(service, EVENT_NOTICE, model->name, 0, "%s: step %" PRIu64 " is archived as run %016" PRIx64, model->name,
		              job->save.name.step, job->save.run.id);
	} else {
		service->counters.checkpoints_failed++;
	}
	save_ended(service, now, model);
}

int replace_archive_copy(struct call *call, struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct store_job *result = NULL;
	struct store_job *job;
	int code = handover_begin(call, model);

	if (!code)
		code = store_result(call, &result);
	if (code || model_is_blank(model) || model_awaits_seed(model) || newest->version == model->scored.copied_version)
		return code;
	if (result && result->status != 0)
		return reason_set(&call->reason, result->status,
		                  "nothing was changed, because the current EMA (step %" PRIu64 " of '%s') could not "
		                  "be backed up first: %s",
		                  newest->step, model->name, store_job_message(result));
	/* A trainer that is still running may have pushed since. */
	if (result)
		return 0;
	if (!checkpoint_possible(call->service)) {
		model->scored.copied_version = newest->version;
		notice_add(&model->notice, NOTICE_LOST,
		           "your script no longer has some of the stored run's tensors or EMAs. Their averages were "
		           "deleted, not archived: the daemon has no state directory");
		return 0;
	}
	call->waits = model;
	if (!on_disk_can_write(model, (uint32_t)model->versions.current) || (!model_has_trainer(model) && model_is_updating(model)))
		return CALL_WAIT;
	job = save_job_create(call->service, model, (uint32_t)model->versions.current, SAVE_ARCHIVED_RUN);
	if (!job)
		return -ENOMEM;
	job->done = copied;
	model->scored.writing = job;
	return store_submit_for(call, job);
}

/* ---- a new run --------------------------------------------------------------------------------------------------- */

static bool lacks_room(int code)
{
	return code == -ENOSPC || code == -EDQUOT;
}

/* Whether the model's place on disk is taken by a run that nobody decided to replace. */
static bool is_in_conflict(const struct model *model)
{
	return model->checkpoint.failure_count > 0 && model->checkpoint.answer == STATUS_EEXISTS;
}

int replace_flush(struct call *call, struct model *model)
{
	int code;

	if (!checkpoint_possible(call->service))
		return 0;
	/* Nothing needs writing. But until a write has ended, nobody knows which run it leaves in place. */
	if (model_is_blank(model) && (model_has_trainer(model) || !model_is_updating(model)))
		return model->checkpoint.writing ? CALL_WAIT : 0;
	code = is_in_conflict(model) ? STATUS_EEXISTS : checkpoint_flush(call, model);
	if (code == STATUS_EEXISTS)
		return replace_archive_copy(call, model);
	/* The disk works. A trainer that goes on pushing would keep the run from ever being complete there. */
	for (uint32_t r = 0; code == CALL_WAIT && checkpoint_has_written_for(call, model) && r < model->world; r++) {
		if (rank_is_held(&model->segments.records[r]))
			service_mark_changed(call->service, model);
		rank_vacate(&model->segments.records[r]);
	}
	for (uint32_t r = 0; code < 0 && r < model->world; r++)
		rank_reclaim(&model->segments.records[r]);
	if (lacks_room(code) && call->request->operation == OP_REGISTER)
		reason_set(&call->reason, code,
			   "cannot start a new run of '%s' before the previous one is on disk: %s",
			   model->name, model->checkpoint.error.text);
	return code;
}

static void archived_describe(struct notice *notice, uint64_t step, uint64_t id)
{
	notice_add(notice, NOTICE_ARCHIVED,
	           "the previous run under this name (step %" PRIu64 ") is archived as run %016" PRIx64
	           ", which emactl's rollback command can restore",
	           step, id);
}

void replace_describe(const struct service *service, const char *name, struct notice *ret_notice)
{
	const struct model *model = service_find(service, name, strlen(name));
	const struct stored_directory *directory = catalog_directory(service, name);

	*ret_notice = (struct notice){ .epoch = 0 };
	if (model && is_in_conflict(model) && model->notice.epoch == 0)
		*ret_notice = model->notice;
	if (model && model_is_blank(model))
		return;
	if (model && !checkpoint_possible(service))
		notice_add(ret_notice, NOTICE_LOST,
		           "the previous run under this name (step %" PRIu64 ") was deleted, not archived: the daemon has no "
		           "state directory", versions_newest(&model->versions)->step);
	else if (model && model->checkpoint.owns)
		archived_describe(ret_notice, model->checkpoint.step, model->facts.average_id);
	else if (directory && directory->state == STORED_KNOWN && !directory->summary.is_blank)
		archived_describe(ret_notice, directory->summary.step, directory->summary.run.id);
}

/* ---- going back -------------------------------------------------------------------------------------------------- */

int replace_flush_abandoned(struct call *call, struct model *model)
{
	const int code = checkpoint_flush(call, model);

	return call->request->operation == OP_REGISTER && lacks_room(code) ? 0 : code;
}

uint64_t replace_fork(struct service *service, struct model *model, uint64_t step)
{
	struct model_facts *metadata = &model->facts;
	struct checkpoint *checkpoint = &model->checkpoint;

	if (checkpoint->owns) {
		if (metadata->trained_as == 0)
			metadata->trained_as = metadata->average_id;
		metadata->origin = facts_origin(metadata);
		metadata->parent = metadata->average_id;
		metadata->average_id = average_id_new(&service->host, average_id_digest(metadata->parent));
		metadata->fork_step = step;
		checkpoint->owns = checkpoint->suspects = false;
		checkpoint->version = checkpoint->former_version = checkpoint->interim_version = 0;
		checkpoint->file_count = 0;
		service_event(service, EVENT_NOTICE, model->name, 0,
		              "%s: the EMA was rolled back, and the steps after %" PRIu64 " are archived as run "
		              "%016" PRIx64 ". The run's new id is %016" PRIx64,
		              model->name, step, metadata->parent, metadata->average_id);
	} else if (!model_is_forking(model)) {
		return 0;
	} else if (step < metadata->fork_step) {
		metadata->fork_step = step;
	}
	catalog_outdate(service, model->name);
	saved_state_change(model);
	return metadata->parent;
}

bool replace_undo_restore(struct service *service, struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const uint64_t fork_step = lineage_fork_step(&model->facts.lineage);

	if (!newest || fork_step == NO_STEP || fork_step <= newest->step ||
	    lineage_abandons(&model->facts.lineage, newest->version, newest->step))
		return false;
	facts_fork(&model->facts, &service->host, newest->step, 0);
	update_await_seeds(model, 0);
	saved_state_note(model);
	return true;
}

static void restored(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)model;
	cleanup_schedule(service, now);
	if (job->status != 0)
		return;
	load_note_forget(service, job->name);
	service_event(service, job->reason.text[0] ? EVENT_WARNING : EVENT_NOTICE, job->name, 0, "%s: run %016" PRIx64 " is restored, at step %"
	              PRIu64 "%s%s", job->name, job->restore.run_id, job->restore.step, job->reason.text[0] ? ", but " : "", job->reason.text);
}

struct store_job *replace_restore_job(const char *name, uint64_t run)
{
	struct store_job *job = store_job_create(JOB_RESTORE, name, NULL);

	if (job) {
		job->restore.run_id = run;
		job->done = restored;
	}
	return job;
}

void replace_sweep(struct service *service, struct model *model)
{
	const bool has_failed = model->checkpoint.failure_count > 0;

	if (!model_is_available(model) || model_has_trainer(model) || model_is_updating(model) || !checkpoint_possible(service))
		return;
	if (!model_awaits_seed(model))
		return;
	/* If the disk has failed, memory may have the only copy of the newest steps. A seed has spoilt that copy. */
	if (has_failed && replace_undo_restore(service, model))
		return;
	service_event(service, has_failed ? EVENT_WARNING : EVENT_NOTICE, model->name, 0,
		      "%s: the EMA returns to its last checkpoint, because the job exited while loading weights into "
		      "it. %s",
		      model->name,
		      has_failed ? "Later steps and scores are lost, as they could not be written to disk"
		                 : "The partly loaded weights are discarded");
	service_remove(service, model);
}
