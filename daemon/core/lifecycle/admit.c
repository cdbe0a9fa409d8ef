/*
 * See admit.h.
 */
#include "daemon/core/lifecycle/admit.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/lifecycle/eviction.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

/* What the first step takes: a stage, and the trainer's own memory. The replaced model's memory is free by then. */
static uint64_t first_step_bytes(const struct model *model, const struct model *replaced)
{
	const uint64_t bytes = model->payload_bytes + model->first_step_bytes, freed = replaced ? segments_bytes(replaced) : 0;

	return bytes > freed ? bytes - freed : 0;
}

void service_log_refusal(const struct service *service, const struct model *model, int code, const struct reason *reason)
{
	char owner[OWNER_TEXT_BYTES];

	if (code != STATUS_EMEMORY)
		return;
	owner_text(owner_of_memory(model), owner);
	service_event(service, EVENT_WARNING, model->name, code, "%s: refused for %s: %s", model->name, owner, reason->text);
}

int service_admit(struct service *service, struct model *model, struct model *other, bool inherits,
                  struct reason *reason)
{
	struct model *replaced = inherits ? NULL : other;
	struct segment_order order;
	const int room = eviction_admit(service, model, other, !inherits, reason);
	/* A late order is placed after the replaced model has given its memory back, so that the two never coexist. */
	const bool frees_first = replaced && !model_is_pinned(replaced);
	int code;

	/* A load logs its own failure. */
	if (model->state != MODEL_LOADING)
		service_log_refusal(service, model, room, reason);
	if (room < 0)
		return room;
	model->id = service->model_id_next; /* which advances when the model is included */
	segments_order(model, &order);
	/* A daemon of the trainer's own user shares its container's memory: the trainer's first step must fit as well. */
	if (!inherits && model->state != MODEL_LOADING && model->facts.owner.uid == service->facts.uid)
		order.first_step_bytes = first_step_bytes(model, frees_first ? NULL : replaced);
	code = catalog_reserve(service, model->name);
	if (!code)
		code = service_order(service, &order, frees_first || room == EVICTION_PENDING);
	if (code) {
		catalog_prune(service);
		return code;
	}
	/* Another registration was about to go on from the replaced model; it goes on from the new model instead. */
	if (replaced && replaced->successor)
		service_remove(service, replaced->successor);
	/* A blank run is usually the job's own, which its constructor created before it loaded a checkpoint. */
	if (replaced && !model_is_blank(replaced)) {
		const struct event about = {
			.severity = EVENT_NOTICE,
			.kind = EVENT_MODEL_REMOVED,
			.model = model->name,
			.step = replaced->facts.has_step ? replaced->facts.step : UINT64_MAX,
			.pid = -1,
		};

		service_event_about(service, &about,
		                    "%s: a new run replaces run %016" PRIx64 ", the previous run under this name",
		                    model->name,
		                    replaced->facts.average_id);
	}
	if (replaced)
		service_remove(service, replaced);
	/* The notice says under which id the previous run is archived, also if that run was only on disk. */
	if (model->notice.report[0])
		service_event(service, EVENT_NOTICE, model->name, 0, "%s: %s", model->name, model->notice.report);
	service_include(service, model, inherits ? other : NULL);
	return 0;
}

int service_order_more(struct service *service, const struct model *model, const struct segment_order *order,
		       struct reason *reason)
{
	const int room = eviction_make_room(service, model, reason);

	return room < 0 ? room : service_order(service, order, room == EVICTION_PENDING);
}

int service_order(struct service *service, const struct segment_order *order, bool is_late)
{
	struct segment_order *copy = malloc(sizeof *copy);

	if (!copy)
		return -ENOMEM;
	*copy = *order;
	service_order_take(service, copy, is_late);
	return 0;
}

void service_order_take(struct service *service, struct segment_order *order, bool is_late)
{
	for (uint32_t i = 0; order->kind != ORDER_FILL && i < order->count; i++) {
		const bool is_head = order->kind == ORDER_MODEL && i == 0;
		const enum segment_kind kind = order->kind == ORDER_STAGES ? SEGMENT_STAGE : is_head ? SEGMENT_HEAD : SEGMENT_SLOT;

		order->memory[i].segment = segment_identity(service->host.random(service->host.context), kind);
	}
	if (is_late)
		LIST_INSERT_HEAD(&service->orders_late, order, link);
	else
		service->host.memory_make(service->host.context, order);
}
