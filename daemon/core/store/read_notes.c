/*
 * See read_notes.h.
 */
#include "daemon/core/store/read_notes.h"

#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/job.h"

void read_notes_settle(struct service *service, const struct instant *now, struct model *model)
{
	struct reads *reads = &model->reads;
	const bool is_stored = !reads->is_unwritten && reads->record.run_id == model->facts.average_id;
	struct store_job *job;

	if (is_stored || reads->record.since == 0 || !service->facts.has_local_disk || !model->checkpoint.owns ||
	    model->facts.provisional || scores_are_empty(model->facts.scores))
		return;
	LIST_EACH (other, &service->jobs, link)
		if (other->kind == JOB_NOTE_READS && other->model == model->id && !other->is_complete)
			return;
	job = store_job_create(JOB_NOTE_READS, model->name, model);
	if (!job)
		return;
	reads->is_unwritten = false;
	reads->record.run_id = model->facts.average_id;
	job->reads = reads->record;
	store_submit(service, now, job);
}
