/*
 * Takes back orders for memory from the host, which has made it or says why not.
 */
#include "daemon/core/model/memory/growth.h"
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

#include <stdlib.h>

#include "daemon/core/catalog/eviction.h"
#include "daemon/core/catalog/loader.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/profile_change.h"
#include "daemon/core/requests/waiting.h"
#include "daemon/core/store/rollback.h"

static void order_discard(struct service *service, struct segment_order *order)
{
	/* An order that fills a hole has no segment of its own: its memory goes with the segment of the hole. */
	for (uint32_t i = 0; order->status == 0 && !order->fills && i < order->count; i++)
		service->host.memory_drop(service->host.context, &order->memory[i]);
}

void service_order_end(struct service *service, const struct instant *now, struct segment_order *order)
{
	struct model *model = service_model(service, order->model);
	bool is_stage = order->epoch != 0 && !order->fills;
	bool is_whole = model && !is_stage && !order->fills;
	bool is_wanted = model && model->state != MODEL_DRAINING && (!is_stage || model->segments.records[order->rank].epoch == order->epoch) &&
	                 (!order->fills || growth_is_wanted(model, order));
	bool made = order->status == 0;

	if (is_wanted && order->status == STATUS_EMEMORY && eviction_free_bytes(service, model, order->lacking_bytes)) {
		service_order_take(service, order);
		return;
	}
	if (is_wanted && is_stage)
		segments_stage_answered(&model->ranks[order->rank], order->status);
	if (!is_wanted) {
		order_discard(service, order);
	} else if (order->fills) {
		growth_made(service, model, order);
	} else if (order->for_rollback) {
		rollback_made(service, model, order);
	} else if (order->status != 0) {
		service_event(service, EVENT_ERROR, model->name, order->status, "%s'%s': %s",
		              order->status == STATUS_EMEMORY ? "no memory for " : "nothing can be kept of ", model->name,
		              order->reason.text);
		waiting_fail(service, model->id, order);
		if (order->for_profile_change)
			profile_change_made(model, order, &service->host);
		else if (is_stage)
			eviction_abort_start(service, model, order->rank);
		else
			service_remove(service, model);
	} else {
		if (order->for_profile_change)
			profile_change_made(model, order, &service->host);
		else if (is_stage)
			segments_adopt_stage(model, order);
		else
			segments_adopt(model, order);
		service_mark_changed(service, model);
	}
	if (is_whole)
		loader_memory_made(service, now, model, made ? NULL : &order->reason);
	free(order);
}

bool service_orders_resume(struct service *service, const struct instant *now)
{
	struct segment_order *order = service->orders_late, *next;

	if (!order || eviction_is_pending(service))
		return false;
	service->orders_late = NULL;
	for (; order; order = next) {
		struct model *model = service_model(service, order->model);

		next = order->next;
		order->lacking_bytes = 0;
		/* A model that was to make room may have stayed, because somebody needs it again. */
		order->status = model && model->state != MODEL_DRAINING ? eviction_make_room(service, model, &order->reason) : STATUS_EMEMORY;
		if (order->status == 0)
			service_order_take(service, order);
		else
			service_order_end(service, now, order);
	}
	return true;
}
