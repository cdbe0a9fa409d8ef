/*
 * See register_again.h.
 */
#include "daemon/core/requests/register_again.h"

#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/model/average_id.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/call_state.h"

bool average_named(const struct call *call)
{
	return call->request->present & REQUEST_HAS(average_id) && call->request->average_id != 0;
}

void average_trained(struct model *model)
{
	uint64_t since = UINT64_MAX;

	for (uint32_t r = 0; r < model->world; r++)
		if (model->ranks[r].trainer.since < since)
			since = model->ranks[r].trainer.since;
	/* Until all ranks have registered, the epoch that was read from disk stays. */
	if (since > 0)
		facts_train(&model->facts, since);
}

/* Whether the epoch is of a trainer that an earlier daemon has registered, and that is newer than all trainers of the model. */
static bool is_newer_than_all(const struct service *service, const struct model *model, uint64_t epoch)
{
	uint64_t since = 0;

	for (uint32_t r = 0; r < model->world; r++)
		if (model->ranks[r].trainer.since > since)
			since = model->ranks[r].trainer.since;
	return epoch >= since && epoch < service->epoch_first;
}

/* A rollback gives a run a new id, and its trainers go on under the one that they have heard. */
static bool is_named_by(const struct model *model, const struct request *request)
{
	return request->average_id == model->facts.average_id || request->average_id == model->facts.trained_as;
}

/* Whether another trainer has taken the sender's place since the sender registered, as far as the daemon knows. */
static bool is_replaced(const struct model *model, const struct request *request)
{
	const uint64_t epoch = request->average_epoch;

	if (epoch == 0)
		return false;
	if (!is_named_by(model, request))
		return !model_was_registered(model) &&
		       average_id_replaces(model->facts.average_id, request->average_id) &&
		       epoch < model->facts.trained_since;
	if (request->rank < model->world && model->ranks[request->rank].trainer.since > 0)
		return epoch < model->ranks[request->rank].trainer.since;
	return epoch < model->facts.trained_since;
}

/* Whether the sender's run was archived while the sender was away, and not because a crash interrupted a rename. */
static bool is_archived(const struct call *call, const struct model *model)
{
	const struct inventory *inventory = catalog_inventory(call->service, model->name);
	const size_t index = inventory_seek(inventory, model->name, call->request->average_id);

	for (size_t i = index, end = inventory_end(inventory, model->name); i < end; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->kind == STORED_CHECKPOINTS && at->summary.run.id == call->request->average_id)
			return at->archived_s > 0;
	}
	return false;
}

int average_check(struct call *call, const struct model *model, bool *ret_gives_way)
{
	*ret_gives_way = false;
	if (!average_named(call))
		return 0;
	if (is_replaced(model, call->request))
		return reason_set(&call->reason, STATUS_EFENCED,
		                  "a newer trainer has taken over model '%s', so this trainer can no longer update "
		                  "the EMA. If that is a mistake, stop the newer job and restart this job",
		                  model->name);
	if (is_named_by(model, call->request))
		return 0;
	if (model_was_registered(model) && !is_newer_than_all(call->service, model, call->request->average_epoch))
		return reason_set(&call->reason, STATUS_EFENCED,
		                  "this trainer can no longer update the EMA: another run has taken the name '%s' "
		                  "during a disconnection. Restart this job under another name, or with resume=never "
		                  "to replace the other run",
		                  model->name);
	if (is_archived(call, model))
		return reason_set(&call->reason, STATUS_EFENCED,
		                  "this trainer can no longer update the EMA: its run was archived during a "
		                  "disconnection, and another run took the name '%s'. To get this job's run back, "
		                  "restore run %016" PRIx64 " with emactl's rollback command, then restart the job",
		                  model->name, call->request->average_id);
	*ret_gives_way = true;
	return 0;
}

void average_continued(struct model *model, uint64_t step)
{
	char from[64];

	snprintf(from, sizeof from, "step %" PRIu64, model->facts.step);
	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		const struct slot_profile *newest = model_newest_facts(model, p);
		struct history_entry entry = {
			.step = step,
			.updates = newest ? newest->updates : 0,
			.change = "continued",
			.from = from,
		};

		/* Without memory the average is right and its history lacks a line. */
		(void)history_append(&model->histories.of[p], &entry);
	}
}

void average_follow(struct call *call, struct model *model)
{
	const struct request *request = call->request;
	uint64_t step = model->facts.step;

	if (!average_named(call) || !(request->present & REQUEST_HAS(average_step)) || !model->facts.has_step ||
	    step <= request->average_step)
		return;
	average_continued(model, request->average_step);
	facts_fork(&model->facts, &call->service->host, request->average_step, 0);
	facts_step(&model->facts, request->average_step);
	service_event(call->service, EVENT_NOTICE, model->name, 0,
	              "%s: the EMA is recovered with all its updates up to step %" PRIu64 ". Training had gone back "
	              "to step %" PRIu64 ", so later updates are added from there. No action is needed",
	              model->name, step, model->facts.step);
}
