/*
 * Takes back orders for files from the host, and tells the module that gave each.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>

#include "daemon/core/catalog/eviction.h"
#include "daemon/core/catalog/from_checkpoints.h"
#include "daemon/core/catalog/stock.h"
#include "daemon/core/requests/disk_query.h"
#include "daemon/core/store/archive.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/rollback.h"
#include "daemon/core/store/scored.h"

/* Notes that another average is on disk under the model's name: a trainer that begins the model again is to find that one. */
static void undecided_note(struct service *service, const struct file_order *order)
{
	char name[MODEL_NAME_BYTES_MAX + 1];

	if (generation_directory_parse(order->directory, name) && !left_find(service, name))
		(void)left_note(service, name, LEFT_UNDECIDED, NULL, order->reason.text);
}

/* Takes back an order that belongs to a model. The model stays for as long as the host has the order. */
static void model_file_written(struct service *service, const struct instant *now, struct file_order *order)
{
	struct model *model = service_model(service, order->model);

	model_unpin(model);
	if (order->work == FILE_ARCHIVE) {
		archive_written(service, now, model);
	} else if (order == model->scored.order) {
		scored_written(service, model);
		stock_outdate(service, now);
		archive_resume(service, now, model);
	} else if (order->work == FILE_CHECKPOINT || order->work == FILE_FACTS) {
		if (order->gone_count > 0)
			service_event(service, EVENT_NOTICE, model->name, 0, "%s: of the averages that gave way to new trainings the latest "
			              "stays on disk, and %" PRIu32 " before it went", model->name, order->gone_count);
		if (order->starts)
			stock_outdate(service, now);
		checkpoint_written(service, now, model);
		if (order->status == STATUS_EEXISTS)
			undecided_note(service, order);
		else if (order->status == 0)
			left_forget(service, model->name);
		archive_resume(service, now, model);
	} else {
		rollback_written(service, now, model);
		archive_resume(service, now, model);
	}
	service_mark_changed(service, model);
}

/* The host has removed a directory of generations, or could not. */
static void discarded(struct service *service, const struct instant *now, struct model *model, const struct file_order *order)
{
	char name[MODEL_NAME_BYTES_MAX + 1];

	if (generation_directory_parse(order->directory, name)) {
		if (!model && order->status == 0 && !order->remains)
			left_forget(service, name);
		if (order->all) {
			stock_forget(service, name);
			scored_forget(service, now, name);
		}
	}
	checkpoint_discarded(service, model, order);
	stock_outdate(service, now);
}

/* The host has brought back an average that had been set aside. On disk the name is that average's again. */
static void returned(struct service *service, const struct instant *now, const struct file_order *order)
{
	char name[MODEL_NAME_BYTES_MAX + 1];

	stock_outdate(service, now);
	if (order->status != 0 || !generation_directory_parse(order->directory, name))
		return;
	service_event(service, EVENT_NOTICE, name, 0, "%s: the average that had been set aside is back, that of step %" PRIu64
	              "; the one that was in its place is set aside now", name, order->generation.step);
	scored_returned(service, name);
	left_forget(service, name);
	/* If there is no memory to note the model, requests for it look at the disk. */
	if (!left_add(service, name))
		reason_set(&service->recovery.blind, 0, "%s", status_text(-ENOMEM));
}

/* Takes back an order that belongs to no model. The model that it is about may be gone. */
static void stray_file_written(struct service *service, const struct instant *now, struct file_order *order)
{
	struct model *model = service_model(service, order->model);

	service->stray_count--;
	if (model)
		service_mark_changed(service, model);
	if (order->work == FILE_UNARCHIVE)
		archive_went_back(service, model, order);
	else if (order->work == FILE_DISCARD)
		discarded(service, now, model, order);
	else if (order->work == FILE_RETURN)
		returned(service, now, order);
	else if (order->work == FILE_STOCK)
		stock_listed(service, now, order);
	else if (order->work == FILE_LOOK && model)
		eviction_verified(service, now, model, order);
	if (order->status == STATUS_EEXISTS)
		undecided_note(service, order);
	if (order->ask == 0) {
		free(order);
		return;
	}
	disk_query_done(service, order);
	/* A request about a model that is only on disk waits until the disk has been looked at. */
	if (order->model == 0)
		service->recovery.ended = true;
}

void service_file_written(struct service *service, const struct instant *now, struct file_order *order)
{
	switch (order->work) {
	case FILE_MODELS:
	case FILE_BAD:
	case FILE_FILL:
	case FILE_SEEK:
		if (!recover_done(service, now, order))
			model_file_written(service, now, order);
		break;
	case FILE_ARCHIVE:
	case FILE_CHECKPOINT:
	case FILE_FACTS:
		model_file_written(service, now, order);
		break;
	case FILE_DISCARD:
	case FILE_UNARCHIVE:
	case FILE_LIST:
	case FILE_LOOK:
	case FILE_MARK:
	case FILE_RECOGNIZE:
	case FILE_RETURN:
	case FILE_STOCK:
		stray_file_written(service, now, order);
		break;
	}
	service_process_changes(service, now);
	disk_query_sweep(service);
}
