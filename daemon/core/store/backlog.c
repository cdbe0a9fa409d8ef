/*
 * See backlog.h.
 */
#include "daemon/core/store/backlog.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/common/retention.h"
#include "daemon/core/model/model.h"
#include "proto/util/array.h"

/* The name may have gone to another user's run since the backlog was made. */
static bool is_of(const struct backlog *backlog, const struct model *model)
{
	return strcmp(backlog->model, model->name) == 0 && viewer_sees(&backlog->viewer, &model->facts.owner);
}

void backlog_offer(struct backlog *backlog, struct model *model, uint64_t previous_step)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const bool is_last = previous_step < backlog->until && backlog->until <= newest->step;
	const bool is_due =
		previous_step < backlog->until && retention_due(newest->step, previous_step, backlog->every);
	struct due_version *due;
	struct kept_version beyond;

	if (backlog->every == 0 || !(is_due || is_last) || !is_of(backlog, model) ||
	    scores_read_kept(model->facts.scores, BACKLOG_KEPT_COUNT_MAX - 1, &beyond))
		return;
	due = array_grow(backlog->due, backlog->due_count, &backlog->due_capacity, sizeof *due);
	if (!due)
		return;
	backlog->due = due;
	/* Training may have gone back, which the evaluator finds out only after its present evaluation. */
	while (backlog->due_count > 0 && due[backlog->due_count - 1].step >= newest->step)
		backlog->due_count--;
	if (newest->step < backlog->first_step)
		backlog->first_step = newest->step;
	due[backlog->due_count++] = (struct due_version){newest->step, previous_step};
	model->scored.due_version = newest->version;
}

void backlog_published(struct service *service, struct model *model, uint64_t previous_step)
{
	LIST_EACH (backlog, &service->backlogs, link)
		backlog_offer(backlog, model, previous_step);
}

uint64_t backlog_first_step(const struct service *service, const struct model *model)
{
	uint64_t first = NO_STEP;

	LIST_EACH (backlog, &service->backlogs, link)
		if (backlog->first_step < first && is_of(backlog, model))
			first = backlog->first_step;
	return first;
}

void backlog_destroy(struct backlog *backlog)
{
	LIST_REMOVE(backlog, link);
	free(backlog->due);
	free(backlog);
}

void backlog_end(struct service *service, struct backlog *backlog)
{
	struct model *model = service_find(service, backlog->model, strlen(backlog->model));
	const bool has_run = model && model_is_available(model) && is_of(backlog, model);
	uint64_t first = 0;

	while (has_run && first < backlog->due_count && scores_have(model->facts.scores, backlog->due[first].step))
		first++;
	if (has_run && first < backlog->due_count)
		service_event(service, EVENT_WARNING, model->name, 0,
			      "%s: its evaluator has gone, so the due versions of steps %" PRIu64 " to %" PRIu64
			      " are no longer kept for it",
			      model->name, backlog->due[first].step, backlog->due[backlog->due_count - 1].step);
	backlog_destroy(backlog);
	if (has_run) {
		model->scored.has_let_go = true;
		service_mark_changed(service, model);
	}
}

void backlog_peer_gone(struct service *service, uint64_t peer)
{
	LIST_EACH (backlog, &service->backlogs, link)
		if (backlog->peer == peer && !service->stopping) /* Its evaluator comes back to the next daemon. */
			backlog_end(service, backlog);
}

void backlog_finish(struct service *service)
{
	LIST_EACH (backlog, &service->backlogs, link)
		backlog_destroy(backlog);
}
