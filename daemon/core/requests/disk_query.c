/*
 * Orders a look at the disk, and answers when it is back. See disk_query.h.
 */
#include "daemon/core/requests/disk_query.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/store/archive.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/catalog/stock.h"
#include "daemon/core/catalog/eviction.h"
#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/catalog/average_id.h"
#include "daemon/core/model/model.h"
#include "daemon/core/report/report.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/requests/rights.h"

static void order_free(struct file_order *order)
{
	free(order->listing);
	free(order);
}

void disk_query_done(struct service *service, struct file_order *order)
{
	order->next = service->disk_queries;
	service->disk_queries = order;
}

void disk_query_sweep(struct service *service)
{
	disk_query_finish(service);
}

void disk_query_finish(struct service *service)
{
	while (service->disk_queries) {
		struct file_order *next = service->disk_queries->next;

		order_free(service->disk_queries);
		service->disk_queries = next;
	}
}

/* The request's order, if the host has done it, or NULL. */
static const struct file_order *answer_find(const struct call *call)
{
	for (const struct file_order *order = call->service->disk_queries; order; order = order->next)
		if (order->ask == call->awaited)
			return order;
	return NULL;
}

/* Whether the request has been here before: then its order is on its way. */
static bool has_asked(const struct call *call)
{
	return call->awaited != 0;
}

/* Hands an order to the host, and has the request wait for it. model: NULL: it is on disk alone. */
static int ask(struct call *call, struct model *model, const char *name, struct file_order *order)
{
	order->model = model ? model->id : 0;
	order->wall_us = call->now->wall_us;
	order->ask = call->awaited = ++call->service->asks;
	generation_directory_write(name, order->directory);
	call->service->stray_count++;
	call->service->host.file_write(call->service->host.context, order);
	call->waits = model;
	return CALL_WAIT;
}

static int no_place(struct call *call)
{
	return reason_set(&call->reason, STATUS_EARGUMENT,
	                  "this daemon has no directory for checkpoints: start emad with --state-dir DIR (or "
	                  "state-dir=DIR in emad.conf)");
}

static int disk_failed(struct call *call, const struct file_order *order)
{
	return reason_set(&call->reason, order->status, "%s",
	                  order->reason.text[0] ? order->reason.text : status_text(order->status));
}

/* ---- history ----------------------------------------------------------------------------------------------------- */

static int history_reply(struct call *call, const struct model *model, const struct file_order *order)
{
	char *json = report_history(call->service, model, order);
	struct attachment attachment = { .body = json, .body_bytes = json ? strlen(json) : 0, .fd = -1 };
	struct reply reply = { 0 };

	if (!json)
		return -ENOMEM;
	call_reply(call, &reply, &attachment);
	free(json);
	return 0;
}

static int history_ask(struct call *call, struct model *model)
{
	struct file_order *order = calloc(1, sizeof *order);
	char directory[ARCHIVE_DIRECTORY_BYTES_MAX];

	if (!order)
		return -ENOMEM;
	order->work = FILE_LIST;
	archive_directory(model, directory);
	order->count = model->geometry->profile_count;
	for (uint32_t p = 0; p < order->count; p++) {
		const char *name = model->geometry->profiles[p].name;

		strcpy(order->items[p].profile, name);
		snprintf(order->items[p].directory, sizeof order->items[p].directory, "%s/%s", directory, name);
	}
	return ask(call, model, model->name, order);
}

int history_handle(struct call *call)
{
	const struct file_order *order;
	struct model *model;
	int code = call_model(call, &model);

	if (code)
		return code;
	if (!checkpoint_possible(call->service))
		return history_reply(call, model, NULL);
	if (!has_asked(call))
		return history_ask(call, model);
	order = answer_find(call);
	if (!order) {
		call->waits = model;
		return CALL_WAIT;
	}
	return order->status ? disk_failed(call, order) : history_reply(call, model, order);
}

/* ---- marks ------------------------------------------------------------------------------------------------------- */

static int mark_ask(struct call *call, struct model *model)
{
	struct file_order *order = calloc(1, sizeof *order);

	if (!order)
		return -ENOMEM;
	order->work = FILE_MARK;
	order->step = call->request->step;
	order->marks = call->request->keep;
	return ask(call, model, model->name, order);
}

int checkpoint_keep_handle(struct call *call)
{
	const struct file_order *order;
	struct reply reply = { 0 };
	struct model *model;
	int code = call_model(call, &model);

	if (!code && !checkpoint_possible(call->service))
		code = no_place(call);
	if (code)
		return code;
	if (!has_asked(call))
		return mark_ask(call, model);
	order = answer_find(call);
	if (!order) {
		call->waits = model;
		return CALL_WAIT;
	}
	if (order->status == STATUS_ENOVERSION)
		return reason_set(&call->reason, order->status,
		                  "'%s' has no checkpoint of step %" PRIu64 ": on disk is %s", model->name,
		                  call->request->step, order->reason.text);
	if (order->status)
		return disk_failed(call, order);
	reply_set(&reply, step, order->generation.step);
	reply_set(&reply, version, order->generation.version);
	call_reply(call, &reply, NULL);
	return 0;
}

/* ---- removal ----------------------------------------------------------------------------------------------------- */

static int removal_ask(struct call *call, const char *name)
{
	const struct left_model *left = left_find(call->service, name);
	const struct listed_directory *aside = stock_aside(call->service, name);
	const struct stored_model *stored = left && left->is_known     ? &left->stored
	                                    : aside && aside->is_known ? &aside->stored
	                                                               : NULL;
	struct file_order *order = calloc(1, sizeof *order);

	if (!order)
		return -ENOMEM;
	order->work = FILE_DISCARD;
	order->all = true;
	order->count = stored ? stored->profile_count : 0;
	for (uint32_t p = 0; p < order->count; p++)
		strcpy(order->items[p].profile, stored->profiles[p]);
	return ask(call, NULL, name, order);
}

static int removal_reply(struct call *call, const struct file_order *order)
{
	struct reply reply = { 0 };

	if (order->status)
		return disk_failed(call, order);
	reply_set(&reply, freed_bytes, 0);
	call_reply(call, &reply, NULL);
	return 0;
}

bool disk_query_removes(struct call *call, int *ret_result)
{
	const struct text text = call->request->model;
	const struct file_order *order = has_asked(call) ? answer_find(call) : NULL;
	char name[MODEL_NAME_BYTES_MAX + 1];

	if (order) {
		*ret_result = removal_reply(call, order);
		return true;
	}
	if (service_find(call->service, text.bytes, text.count) || text_copy(text, name, sizeof name) != 0 ||
	    !(left_find(call->service, name) || stock_sum(call->service, name).is_there))
		return false;
	*ret_result = has_asked(call) ? CALL_WAIT : removal_ask(call, name);
	return true;
}

/* ---- what was set aside ------------------------------------------------------------------------------------------ */

static int recognition_ask(struct call *call, struct model *model)
{
	struct file_order *order = calloc(1, sizeof *order);

	if (!order)
		return -ENOMEM;
	order->work = FILE_RECOGNIZE;
	order->average_id = model->facts.average_id;
	for (uint32_t r = 0; r < model->world; r++)
		order->weights += model->ranks[r].trainer.recognition.weights;
	return ask(call, model, model->name, order);
}

int recognize_aside_handle(struct call *call)
{
	const struct file_order *order = has_asked(call) ? answer_find(call) : NULL;
	struct reply reply = { 0 };
	struct model *model;
	uint32_t rank;
	int code = call_held_rank(call, &model, &rank);

	if (code)
		return code;
	if (!has_asked(call) && checkpoint_possible(call->service) && model->ranks[rank].trainer.recognition.is_answered)
		return recognition_ask(call, model);
	if (has_asked(call) && !order) {
		call->waits = model;
		return CALL_WAIT;
	}
	if (order && order->status)
		return disk_failed(call, order);
	reply_set(&reply, recognized, text_of(seen_result_name(order ? order->recognized : SEEN_NOTHING)));
	reply_set(&reply, step, order ? order->step : 0);
	reply_set(&reply, last_step, order ? order->generation.step : 0);
	call_reply(call, &reply, NULL);
	return 0;
}

/* Checks that the peer may give up both averages: they are its own, or nobody's. */
static int return_check(struct call *call, const char *name, const struct listed_directory *aside)
{
	const struct left_model *left = left_find(call->service, name);
	int code = rights_check_discard(call, name, aside->is_known ? &aside->stored.owner : NULL, "this replaces an average");

	if (code || !left)
		return code;
	return rights_check_discard(call, name, left->is_known ? &left->owner : NULL, "this replaces an average");
}

static int return_ask(struct call *call, const char *name)
{
	struct file_order *order = calloc(1, sizeof *order);

	if (!order)
		return -ENOMEM;
	order->work = FILE_RETURN;
	return ask(call, NULL, name, order);
}

/* Whether another average was given up for the model's, and is still in its place on disk. */
static bool has_replaced(const struct model *model)
{
	const uint16_t given_up = average_id_given_up(model->facts.average_id);

	return !model->checkpoint.owns && given_up != GIVEN_UP_NONE && given_up != GIVEN_UP_ANY;
}

int ended_return(struct call *call, const char *name, uint64_t *ret_step)
{
	struct service *service = call->service;
	const struct file_order *order = has_asked(call) ? answer_find(call) : NULL;
	const struct listed_directory *aside;
	struct model *model;
	int code;

	call->waits = NULL;
	if (order) {
		*ret_step = order->generation.step;
		return order->status ? disk_failed(call, order) : 0;
	}
	if (has_asked(call) || !stock_is_known(service, call->now))
		return CALL_WAIT;
	aside = stock_aside(service, name);
	model = service_find(service, name, strlen(name));
	/*
	 * The checkpoints of an average that was replaced go aside with the first one of its successor: until then nothing is
	 * aside.
	 */
	if (!aside && !(model && has_replaced(model)))
		return reason_set(&call->reason, STATUS_ENOVERSION, "'%s' has no archived run", name);
	if (!model && (!left_find(service, name) || left_find(service, name)->is_known)) {
		code = return_check(call, name, aside);
		return code ? code : return_ask(call, name);
	}
	code = call_model(call, &model);
	if (!code && !eviction_request(service, model))
		code = reason_set(&call->reason, STATUS_EBUSY, "model '%s' is in use, or cannot be written to disk: stop its training "
		                  "job and close its readers", name);
	return code ? code : CALL_WAIT;
}
