/*
 * Writes the log lines about the start and the end of a run. See run_log.h.
 */
#include "daemon/core/report/run_log.h"

#include <inttypes.h>

#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

static struct event event_of(const struct model *model, uint32_t rank, uint64_t step)
{
	return (struct event){
		.severity = EVENT_NOTICE,
		.model = model->name,
		.step = step,
		.pid = model->ranks[rank].trainer.pid,
	};
}

/* Returns the last step that a rank has pushed. The EMA's own step may be lower, because pushes can still be queued. */
static uint64_t last_step(const struct model *model, uint32_t rank)
{
	uint64_t step;

	return rank_newest_step(&model->segments.records[rank], &step) ? step : model->facts.step;
}

void run_log_update(const struct service *service, struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	bool is_first = false;
	struct event about;

	/*
	 * Ignore the push of the initial weights or of a loaded state, because a job that only evaluates sends those
	 * too.
	 */
	if (!newest || model->update.enclosure.seeds)
		return;
	for (uint32_t r = 0; r < model->world; r++) {
		is_first |= !model->ranks[r].trainer.has_updated;
		model->ranks[r].trainer.has_updated = true;
	}
	if (!is_first)
		return;
	about = event_of(model, 0, model->facts.step);
	service_event_about(service, &about, "%s: run %016" PRIx64 " %s at step %" PRIu64, model->name,
			    model->facts.average_id,
			    newest->version == 1 || model_is_blank(model) ? "started" : "resumed", about.step);
}

void run_log_finished(const struct service *service, const struct model *model)
{
	const struct event about =
		event_of(model, 0, model->facts.final_step ? model->facts.final_step : last_step(model, 0));

	service_event_about(service, &about, "%s: run %016" PRIx64 " finished at step %" PRIu64, model->name,
			    model->facts.average_id, about.step);
}

void run_log_departure(const struct service *service, const struct model *model, uint32_t rank)
{
	const struct trainer *trainer = &model->ranks[rank].trainer;
	struct event about;

	/* During shutdown the daemon closes the connections itself, so no trainer is lost. */
	if (!trainer->has_updated || trainer->has_finished || service->stopping)
		return;
	about = event_of(model, rank, last_step(model, rank));
	service_event_about(service, &about,
			    "%s: run %016" PRIx64 " lost its trainer at step %" PRIu64 ": rank %" PRIu32
			    " disconnected without finishing",
			    model->name, model->facts.average_id, about.step, rank);
}
