/*
 * See fallback.h.
 */
#include "daemon/core/lifecycle/fallback.h"

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/claims.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/lifecycle/replace.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"
#include "proto/util/name.h"

static uint64_t run_of_trainers(const struct model *model)
{
	uint64_t run = 0;

	for (uint32_t r = 0; run == 0 && r < model->world; r++)
		run = model->ranks[r].trainer.fallback_run;
	return run;
}

void fallback_set(struct service *service, struct model *model, uint32_t rank, uint64_t run)
{
	if (run == model->ranks[rank].trainer.fallback_run && run == model->facts.fallback && !model->facts.fell_back)
		return;
	trainer_fall_back(&model->ranks[rank].trainer, run);
	saved_state_fall_back(model, run_of_trainers(model));
	service_mark_changed(service, model);
}

static bool is_deserted(const struct service *service, const struct model *model)
{
	return model_is_available(model) && !model_has_trainer(model) && !model_is_updating(model) &&
	       !model_awaits_seed(model) && !model->successor && !checkpoint_lacks_version(service, model);
}

void fallback_sweep(struct service *service, const struct instant *now, struct model *model)
{
	const uint64_t run = run_of_trainers(model);
	struct store_job *job;

	if (run == 0 || !is_deserted(service, model))
		return;
	if (!model->facts.fell_back) {
		model->facts.fallback = run;
		model->facts.fell_back = true;
		saved_state_change(model);
		checkpoint_hasten(service, model);
		service_mark_changed(service, model);
	}
	if (on_disk_busy(model) || checkpoint_is_behind(service, model) ||
	    !(job = replace_restore_job(model->name, run)))
		return;
	service_event(service, EVENT_NOTICE, model->name, 0,
		      "%s: the new job has died before its first update, so the previous run of that name is being "
		      "restored",
		      model->name);
	service_remove(service, model);
	store_submit(service, now, job);
}

/* Whether the name's run has a fallback that this daemon can carry out. model: NULL if it is only on disk. */
static bool is_due(const struct service *service, const char *name, const struct model *model)
{
	const struct stored_directory *there = model ? NULL : catalog_directory(service, name);

	if (model)
		return model->facts.fallback != 0 && (!model->facts.fell_back || run_of_trainers(model) != 0) &&
		       is_deserted(service, model) && model->checkpoint.failure_count == 0;
	return there && there->state == STORED_KNOWN && there->summary.fallback != 0 && !there->summary.fell_back &&
	       loader_unloaded(service, name).error == LOAD_OK;
}

int fallback_admit(struct call *call, struct text text)
{
	struct service *service = call->service;
	struct model *model = service_find(service, text.bytes, text.count);
	char name[MODEL_NAME_BYTES_MAX + 1];
	int code;

	if (service->stopping || !checkpoint_possible(service) || model_name_check(text.bytes, text.count, NULL) != 0 ||
	    text_copy(text, name, sizeof name) != 0 || !is_due(service, name, model) || run_name_is_read_only(name) ||
	    catalog_holder(service, name))
		return 0;
	code = claims_admit(call, text, CLAIM_TO_CHANGE);
	call->reason.text[0] = '\0';
	if (code)
		return code == CALL_WAIT ? code : 0;
	model = service_find(service, text.bytes, text.count); /* taking the claim unloads one that is out of date */
	if (!model && loader_ask(service, call->now, name, false, NULL) != CALL_WAIT)
		return 0;
	if (model && run_of_trainers(model) == 0)
		fallback_set(service, model, 0, model->facts.fallback);
	call->waits = model;
	call->awaits_claim = !call->retried;
	return CALL_WAIT;
}

bool fallback_has_displaced(const struct service *service, const struct model *model, uint64_t run, uint64_t epoch)
{
	const struct inventory *inventory = catalog_inventory(service, model->name);

	if (model_was_registered(model) || epoch < model->facts.trained_since)
		return false;
	for (size_t i = inventory_seek(inventory, model->name, 0), end = inventory_end(inventory, model->name); i < end;
	     i++) {
		const struct run_summary *at = &inventory->items[i]->summary;

		if (at->run.id == run && at->fell_back && at->fallback == model->facts.average_id)
			return true;
	}
	return false;
}
