/*
 * How a model comes into the service: room is made for it, and it takes the place of another one of its name.
 */
#include "daemon/core/catalog/ended.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

/* What the first step takes: a stage, and the trainer's own memory. The replaced model's memory is free by then. */
static uint64_t first_step_bytes(const struct model *model, const struct model *replaced)
{
	const uint64_t bytes = model->payload_bytes + model->first_step_bytes, freed = replaced ? segments_bytes(replaced) : 0;

	return bytes > freed ? bytes - freed : 0;
}

int service_admit(struct service *service, struct model *model, struct model *other, bool inherits,
                  struct reason *reason)
{
	struct model *replaced = inherits ? NULL : other;
	struct segment_order order;
	int code = ended_make_room(service, model, other, replaced, reason);

	if (code)
		return code;
	service_number(service, model);
	segments_order(model, &order);
	/* A daemon of the trainer's own user shares its container's memory: the trainer's first step must fit as well. */
	if (!inherits && !model->recovers && model->facts.owner.uid == service->facts.uid)
		order.first_step_bytes = first_step_bytes(model, replaced);
	code = service_order(service, &order);
	if (code)
		return code;
	/* Another registration was about to go on from the replaced model; it goes on from the new model instead. */
	if (replaced && replaced->successor)
		service_remove(service, replaced->successor);
	if (replaced) {
		const struct event about = {
			.severity = EVENT_NOTICE,
			.kind = EVENT_MODEL_REMOVED,
			.model = model->name,
			.step = replaced->facts.has_step ? replaced->facts.step : UINT64_MAX,
			.pid = -1,
		};

		service_event_about(service, &about, "%s: replaced by a new registration", model->name);
		service_remove(service, replaced);
	}
	service_include(service, model, inherits ? other : NULL);
	return 0;
}
