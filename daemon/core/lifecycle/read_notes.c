/*
 * See read_notes.h.
 */
#include "daemon/core/lifecycle/read_notes.h"

#include <errno.h>

#include "daemon/core/lifecycle/claims.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"

static void noted(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)service;
	(void)now;
	if (model && job->reads_action == READS_FETCH) {
		model->reads.is_unfetched = false;
		reads_merge(model, &job->reads);
	} else if (model && job->reads_action == READS_UPDATE && job->status == -ENOENT) {
		model->reads.record.run_id = 0;
	}
}

static bool is_write_due(const struct service *service, const struct model *model)
{
	const struct read_record *record = &model->reads.record;
	const bool has_changed =
		model->reads.is_unwritten || (record->count > 0 && record->run_id != model->facts.average_id);

	return has_changed && model->checkpoint.owns && !model->facts.provisional &&
	       (!scores_are_empty(model->facts.scores) || reads_have_seed(&model->reads)) &&
	       !run_name_is_read_only(model->name) && !claims_is_released(service, model->name);
}

void read_notes_settle(struct service *service, const struct instant *now, struct model *model)
{
	struct reads *reads = &model->reads;
	struct store_job *job;

	if (!reads->is_unfetched && !is_write_due(service, model))
		return;
	LIST_EACH (other, &service->jobs, link)
		if (other->kind == JOB_NOTE_READS && other->model == model->id && !other->is_complete)
			return;
	job = checkpoint_possible(service) ? store_job_create(JOB_NOTE_READS, model->name, model) : NULL;
	if (!job) {
		reads->is_unfetched = false;
		return;
	}
	if (reads->is_unfetched) {
		job->reads_action = READS_FETCH;
	} else {
		/* Only a job that waits for the run's other jobs may create the file: one may delete the run. */
		job->reads_action = reads->record.run_id == model->facts.average_id ? READS_UPDATE : READS_CREATE;
		reads->is_unwritten = false;
		reads->record.run_id = model->facts.average_id;
		job->reads = reads->record;
	}
	job->done = noted;
	store_submit(service, now, job);
}
