/*
 * The requests by which a job makes its loads provisional or final. See lifecycle/undo.h.
 */
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/lifecycle/undo.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/requests/rights.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"

/* Takes the request's name, and its JOB_UNDO once that is done. Only who may replace the run decides about its undo. */
static int request_take(struct call *call, char ret_name[MODEL_NAME_BYTES_MAX + 1], const struct store_job **ret_job)
{
	const struct text text = call->request->model;
	const struct model *model = service_find(call->service, text.bytes, text.count);
	const char *what = "this request would change the model's current run";
	struct unloaded unloaded;
	int code = model_name_check(text.bytes, text.count, &call->reason);

	if (code || (code = text_copy(text, ret_name, MODEL_NAME_BYTES_MAX + 1)) != 0)
		return code;
	unloaded = loader_unloaded(call->service, ret_name);
	if (model && model_is_available(model))
		code = rights_check_discard(call, ret_name, &model->facts.owner, what);
	else if (unloaded.exists && catalog_knows(call->service, call->now, ret_name))
		code = rights_check_discard(call, ret_name, unloaded.owner, what);
	else if (model || unloaded.exists)
		code = CALL_WAIT;
	if (code || (code = store_result(call, ret_job)) != 0)
		return code;
	if (*ret_job && (*ret_job)->status != 0)
		return reason_set(&call->reason, (*ret_job)->status, "%s", store_job_message(*ret_job));
	return 0;
}

static int run_reply(struct call *call, uint64_t run, uint64_t step)
{
	struct reply reply = {0};

	reply_set(&reply, average_id, run);
	reply_set(&reply, step, step);
	call_reply(call, &reply, NULL);
	return 0;
}

int undo_hold_handle(struct call *call)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct store_job *job = NULL;
	int code = request_take(call, name, &job);

	if (code)
		return code;
	if (job)
		return run_reply(call, job->undo.noted_count > 0 ? job->undo.noted[0].id : 0, job->undo.step);
	if (!call->request->keep || !checkpoint_possible(call->service) || catalog_undo_note(call->service, name))
		code = undo_hold(call, name);
	else if (store_is_moving(call->service, name)) /* another rank's request may be writing the note */
		code = CALL_WAIT;
	else
		code = undo_begin(call, name);
	return code ? code : run_reply(call, 0, 0);
}

int undo_release_handle(struct call *call)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct stored_directory *directory;
	const struct store_job *job = NULL;
	int code = request_take(call, name, &job);

	if (code)
		return code;
	undo_release(call, name);
	code = job ? 0 : undo_retry(call, name);
	if (code)
		return code;
	directory = catalog_undo_note(call->service, name) ? NULL : catalog_directory(call->service, name);
	return run_reply(call, directory ? directory->summary.run.id : 0, directory ? directory->summary.step : 0);
}

int undo_cancel_handle(struct call *call)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct store_job *job = NULL;
	const int code = request_take(call, name, &job);

	if (code)
		return code;
	undo_cancel(call->service, call->now, name);
	return run_reply(call, 0, 0);
}
