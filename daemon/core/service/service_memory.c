/*
 * Takes back orders for memory from the host, which has made it or says why not.
 */
#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/limits.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/admit.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

#include <stdlib.h>

#include "daemon/core/lifecycle/eviction.h"
#include "daemon/core/lifecycle/growth_orders.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/lifecycle/rollback.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/profile_change.h"
#include "daemon/core/requests/waiting.h"
#include "daemon/core/service/service_inner.h"

static void order_discard(struct service *service, struct segment_order *order)
{
	/* An order that fills a hole has no segment of its own: its memory goes with the segment of the hole. */
	for (uint32_t i = 0; order->status == 0 && order->kind != ORDER_FILL && i < order->count; i++)
		service->host.memory_drop(service->host.context, &order->memory[i]);
}

/* Whether the model that has ordered the memory still needs it. */
static bool is_wanted(const struct model *model, const struct segment_order *order)
{
	if (!model || model->state == MODEL_DRAINING)
		return false;
	if (order->kind == ORDER_STAGES)
		return model->segments.records[order->rank].epoch == order->epoch;
	return (order->kind != ORDER_FILL && order->kind != ORDER_EXTRA_SLOT) || growth_is_wanted(model, order);
}

/* If an order has failed, logs that and fails the requests that wait for its memory. */
static bool has_failed(struct service *service, const struct model *model, struct segment_order *order)
{
	struct usage usage;

	if (order->status == 0)
		return false;
	usage = limits_usage(service, model, NULL, false);
	if (order->status == STATUS_EMEMORY)
		limits_name_other_users(&usage, order->lacking_bytes, &order->reason);
	service_event(service, EVENT_ERROR, model->name, order->status, "%s'%s': %s",
		      order->status == STATUS_EMEMORY ? "no memory for " : "cannot create the shared memory of ",
		                                                           model->name,
		      order->reason.text);
	waiting_fail(service, model->id, order);
	return true;
}

static void order_deliver(struct service *service, struct model *model, struct segment_order *order)
{
	switch (order->kind) {
	case ORDER_MODEL:
		if (has_failed(service, model, order))
			service_remove(service, model);
		else
			segments_adopt(model, order);
		catalog_wake(service); /* readers may wait for a step of the run on disk that this one replaces */
		break;
	case ORDER_STAGES:
		segments_stage_answered(&model->ranks[order->rank], order->status);
		if (has_failed(service, model, order))
			eviction_abort_start(service, model, order->rank);
		else
			segments_adopt_stage(model, order);
		break;
	case ORDER_PROFILE_SLOTS:
		(void)has_failed(service, model, order);
		profile_change_made(model, order, &service->host);
		break;
	case ORDER_ROLLBACK_SLOT:
		rollback_made(service, model, order);
		break;
	case ORDER_EXTRA_SLOT:
		growth_extra_made(service, model, order);
		break;
	case ORDER_FILL:
		growth_made(service, model, order);
		break;
	}
	service_mark_changed(service, model);
}

void service_order_end(struct service *service, const struct instant *now, struct segment_order *order)
{
	struct model *model = service_model(service, order->model);
	int room;

	if (!is_wanted(model, order)) {
		order_discard(service, order);
	} else if (order->status == STATUS_EMEMORY && !order->is_optional &&
		   (room = eviction_free_bytes(service, model, order->lacking_bytes)) >= 0) {
		service_order_take(service, order, room == EVICTION_PENDING);
		return;
	} else {
		order_deliver(service, model, order);
	}
	if (model && order->kind == ORDER_MODEL)
		loader_memory_made(service, now, model, order->status == 0 ? NULL : &order->reason);
	free(order);
}

bool service_orders_resume(struct service *service, const struct instant *now)
{
	if (LIST_EMPTY(&service->orders_late) || eviction_is_pending(service))
		return false;
	/* An order that has to wait again goes to the head, which this loop has passed. */
	LIST_EACH (order, &service->orders_late, link) {
		struct model *model = service_model(service, order->model);
		/* A model that was to make room may have stayed, because somebody needs it again. */
		const int room = model && model->state != MODEL_DRAINING
					 ? eviction_make_room(service, model, &order->reason)
					 : STATUS_EMEMORY;

		LIST_REMOVE(order, link);
		order->lacking_bytes = 0;
		order->status = room < 0 ? room : 0;
		if (order->status == 0)
			service_order_take(service, order, room == EVICTION_PENDING);
		else
			service_order_end(service, now, order);
	}
	return true;
}
