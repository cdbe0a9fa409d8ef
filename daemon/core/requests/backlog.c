/*
 * Answers `backlog`: begins, moves on or ends an evaluator's backlog (store/backlog.h), and lists what waits in it.
 */
#include "daemon/core/store/backlog.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/steps.h"
#include "daemon/core/model/model.h"
#include "daemon/core/report/report_json.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"

/* A pattern has one for each of its runs that is training. */
enum { PEER_BACKLOG_COUNT_MAX = 1024 };

static struct backlog *backlog_find(const struct call *call, uint64_t *ret_peer_count)
{
	*ret_peer_count = 0;
	LIST_EACH (backlog, &call->service->backlogs, link) {
		if (backlog->client == call->request->client && backlog->lease == call->request->lease)
			return backlog;
		*ret_peer_count += backlog->peer == call->exchange->peer.id;
	}
	return NULL;
}

static struct backlog *backlog_begin(struct call *call, const char *name)
{
	const struct request *request = call->request;
	struct model *model = service_find(call->service, name, strlen(name));
	const struct slot_header *newest = model && model_has_trainer(model) ? versions_newest(&model->versions) : NULL;
	struct backlog *backlog = malloc(sizeof *backlog);

	if (!backlog)
		return NULL;
	*backlog = (struct backlog){
		.viewer = viewer_of_peer(&call->service->settings, &call->exchange->peer, ACCESS_PUSH),
		.client = request->client,
		.lease = request->lease,
		.every = request->stride,
		.until = request->present & REQUEST_HAS(step) ? request->step : UINT64_MAX,
	};
	memcpy(backlog->model, name, strlen(name) + 1);
	LIST_INSERT_HEAD(&call->service->backlogs, backlog, link);
	if (newest && newest->step >= request->min_step && newest->step > 0 &&
	    newest->published_us >= request->published_us) {
		backlog_offer(backlog, model, newest->step - 1);
		service_mark_changed(call->service, model);
	}
	return backlog;
}

/* The evaluator is done with the steps before min_step, but only with those that are still in the run's past. */
static void backlog_advance(struct backlog *backlog, const struct request *request, const struct lineage *now)
{
	uint64_t first = request->min_step, done_count = 0;
	struct lineage seen;

	if (first > 0 && now && lineage_parse(request->lineage.bytes, request->lineage.count, &seen) &&
	    seen.count > 0) {
		const uint64_t shared = lineage_shared(&seen, now, first - 1);

		first = shared == NO_STEP ? 0 : shared + 1;
	}
	backlog->first_step = first;
	while (done_count < backlog->due_count && backlog->due[done_count].step < first)
		done_count++;
	backlog->due_count -= done_count;
	if (done_count > 0)
		memmove(backlog->due, backlog->due + done_count, backlog->due_count * sizeof *backlog->due);
}

/* Each row is a step on disk, and the latest step before it that may have had a version. */
static json_t *waiting_rows(bool *whole, const struct call *call, const struct backlog *backlog)
{
	const struct due_version *due = backlog->due, *end = due + backlog->due_count;
	json_t *rows = json_array();
	size_t count = 0;
	uint64_t *steps = steps_on_disk(call->service, backlog->model, call->request->published_us, &count);

	*whole = *whole && steps;
	for (const uint64_t *step = steps; steps && step < steps + count; step++) {
		while (due < end && due->step < *step)
			due++;
		const uint64_t previous = due < end && due->step == *step ? due->previous_step : *step - (*step > 0);

		if (*step >= backlog->first_step)
			report_append(whole, rows, json_pack("[o, o]", report_number(*step), report_number(previous)));
	}
	free(steps);
	return rows;
}

/* The due steps that the run has left behind by going back. They are listed until it comes to the first of them again.
 */
static json_t *abandoned_steps(bool *whole, const struct backlog *backlog, uint64_t newest_step)
{
	json_t *steps = json_array();

	for (uint64_t i = 0; i < backlog->due_count; i++)
		if (backlog->due[i].step > newest_step)
			report_append(whole, steps, report_number(backlog->due[i].step));
	return steps;
}

static char *backlog_report(const struct call *call, struct backlog *backlog)
{
	const struct model *model = service_find(call->service, backlog->model, strlen(backlog->model));
	const bool is_loading =
		(model && !model_is_available(model)) || catalog_undo_note(call->service, backlog->model);
	const struct slot_header *newest = model && !is_loading ? versions_newest(&model->versions) : NULL;
	const struct stored_directory *directory = model ? NULL : catalog_directory(call->service, backlog->model);
	const struct run_summary *stored =
		directory && !is_loading && directory->state == STORED_KNOWN ? &directory->summary : NULL;
	const struct lineage *lineage = newest ? &model->facts.lineage : stored ? &stored->lineage : NULL;
	const bool is_run = newest ? !model->facts.scored : stored && !stored->scored;
	const bool is_writing = newest && (model->scored.due_version != 0 || model->scored.writing ||
					   model->facts.unseeded != 0 || model->rollback.state != ROLLBACK_IDLE);
	json_t *root = json_object();
	bool whole = true;

	backlog_advance(backlog, call->request, lineage);
	report_put(&whole, root, "first_step", report_number(backlog->first_step));
	report_put(&whole, root, "busy", json_boolean(is_loading || is_writing));
	report_put(&whole, root, "trainer", json_boolean(model && model_has_trainer(model)));
	if (is_run && (newest ? newest->published_us : stored->published_us) >= call->request->published_us) {
		report_put(&whole, root, "step", report_number(newest ? newest->step : stored->step));
		report_put(&whole, root, "lineage", report_lineage(lineage));
		report_put(&whole, root, "profile",
			   json_string(newest ? model->geometry->profiles[0].name : stored->profiles[0]));
		report_put(&whole, root, "abandoned",
			   abandoned_steps(&whole, backlog, newest ? newest->step : stored->step));
		report_put(&whole, root, "waiting", waiting_rows(&whole, call, backlog));
	}
	return report_dump(root, whole);
}

static int backlog_check(struct call *call, const char *name, uint64_t peer_count)
{
	const char *node = catalog_holder(call->service, name);

	if (!checkpoint_possible(call->service))
		return reason_set(&call->reason, STATUS_EARGUMENT,
				  "this daemon has no state directory in which versions could wait: start emad with "
				  "--state-dir DIR (or state-dir=DIR in emad.conf)");
	if (node && !service_find(call->service, name, strlen(name)))
		return reason_set(&call->reason, STATUS_EBUSY,
				  "'%s' is being trained on %s, and only that node's daemon can keep its versions: "
				  "connect to it, or evaluate after the run",
				  name, node);
	if (peer_count >= PEER_BACKLOG_COUNT_MAX)
		return reason_set(&call->reason, STATUS_ELIMIT,
				  "a client may have versions of at most %d runs kept: follow fewer runs at a time",
				  PEER_BACKLOG_COUNT_MAX);
	return 0;
}

int backlog_handle(struct call *call)
{
	const struct request *request = call->request;
	char name[MODEL_NAME_BYTES_MAX + 1];
	uint64_t peer_count;
	struct backlog *backlog = backlog_find(call, &peer_count);
	int code = model_name_check(request->model.bytes, request->model.count, &call->reason);

	if (code || (code = text_copy(request->model, name, sizeof name)) != 0)
		return code;
	if (backlog && strcmp(backlog->model, name) != 0)
		return reason_set(&call->reason, STATUS_EARGUMENT, "invalid request: this backlog is of another model");
	if (!request->keep) {
		if (backlog && request->wait)
			backlog_destroy(backlog);
		else if (backlog)
			backlog_end(call->service, backlog);
		call_reply(call, &(struct reply){0}, NULL);
		return 0;
	}
	call->waits = NULL;
	if (!catalog_knows(call->service, call->now, name))
		return CALL_WAIT;
	code = backlog_check(call, name, backlog ? 0 : peer_count);
	if (code)
		return code;
	backlog = backlog ? backlog : backlog_begin(call, name);
	if (!backlog)
		return -ENOMEM;
	backlog->peer = call->exchange->peer.id;
	return call_reply_json(call, backlog_report(call, backlog));
}
