/*
 * Makes the slot for a version to which a model goes back, and has it filled. See rollback_slot.h.
 */
#include "daemon/core/lifecycle/rollback_slot.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/limits.h"
#include "daemon/core/lifecycle/admit.h"
#include "daemon/core/lifecycle/growth_orders.h"
#include "daemon/core/lifecycle/rollback.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/reading.h"

/* Orders memory for a slot beside the model's own ones. */
static int make(struct call *call, struct model *model)
{
	struct rollback *rollback = &model->rollback;
	struct segment_order order = { .kind = ORDER_ROLLBACK_SLOT, .model = model->id, .count = 1 };
	int code;

	order.memory[0].bytes = rollback->memory.bytes = rollback->geometry->slot_bytes;
	snprintf(order.label, sizeof order.label, "emad:%.50s", model->name);
	code = limits_check_growth(call->service, model, &call->reason);
	if (!code)
		code = service_order(call->service, &order, false);
	if (code) {
		rollback->memory.bytes = 0;
		return code;
	}
	rollback->state = ROLLBACK_MAKING;
	return CALL_WAIT;
}

void rollback_made(struct service *service, struct model *model, struct segment_order *order)
{
	struct rollback *rollback = &model->rollback;

	rollback->memory = order->memory[0];
	rollback->state = ROLLBACK_SOUGHT;
	if (order->status) {
		rollback->memory = (struct memory){ 0 };
		rollback->state = ROLLBACK_FAILED;
		rollback->error = order->status;
		rollback->reason = order->reason;
	} else {
		segments_slot_make(model, rollback->geometry, &rollback->memory, 0);
	}
	service_mark_changed(service, model);
}

/* Says into which slot the averages are read. From here on the model's profiles stay as they are. */
static int slot_take(struct call *call, struct model *model, const struct geometry **ret_geometry, uint8_t **ret_slot)
{
	struct rollback *rollback = &model->rollback;
	int code;

	*ret_geometry = rollback->geometry ? rollback->geometry : model->geometry;
	if (!rollback->geometry) {
		code = update_slot_take(model, &call->service->settings, call->now, &call->service->counters,
		                        &rollback->slot);
		if (!code)
			*ret_slot = model->segments.slots[rollback->slot].base;
		(void)growth_slot_order(call->service, model);
		return code == STATUS_EBUSY ? CALL_WAIT : code;
	}
	if (!rollback->memory.base)
		return make(call, model);
	free(rollback->sources);
	rollback->sources = calloc((size_t)model->manifest->tensor_count * model->geometry->profile_count,
	                          sizeof *rollback->sources);
	if (!rollback->sources)
		return -ENOMEM;
	geometry_sources(model->geometry, rollback->geometry, rollback->sources);
	*ret_slot = rollback->memory.base;
	return 0;
}

int rollback_slot_fill(struct call *call, struct model *model)
{
	const struct geometry *geometry;
	uint8_t *slot = NULL;
	int code = slot_take(call, model, &geometry, &slot);

	if (code)
		return code;
	code = reading_fill(call->service, call->now, &model->rollback.reading, model, geometry, slot);
	if (code) {
		versions_abandon(&model->versions);
		return code;
	}
	model->rollback.state = ROLLBACK_FILLING;
	return CALL_WAIT;
}

int rollback_slot_wait(struct call *call, struct model *model, uint32_t slot)
{
	uint64_t due_ms = versions_due_ms(&model->versions, slot, call->service->settings.lease_min_ms);

	if (due_ms <= call->now->monotonic_ms)
		return 0;
	update_wait_until(&model->update, due_ms);
	return CALL_WAIT;
}

int rollback_slot_copy(struct call *call, struct model *model, uint32_t source)
{
	struct service *service = call->service;
	struct rollback *rollback = &model->rollback;
	const uint64_t begin = model->geometry->region_offsets[0], end = model->geometry->description_offset;
	uint64_t due_ms = versions_due_ms(&model->versions, source, service->settings.lease_min_ms);
	int code = versions_pin(&model->versions, source);

	if (!code)
		code = update_slot_take(model, &service->settings, call->now, &service->counters, &rollback->slot);
	if (code)
		versions_unpin(&model->versions, source);
	if (code == STATUS_EBUSY && growth_slot_order(service, model))
		return CALL_WAIT;
	if (code == STATUS_EBUSY) {
		update_wait_until(&model->update, due_ms);
		return due_ms <= call->now->monotonic_ms ? 0 : CALL_WAIT;
	}
	if (code)
		return code;
	rollback->state = ROLLBACK_COPYING;
	rollback->source = (int32_t)source + 1;
	update_copy(model, &service->host, model->segments.slots[source].base + begin,
	            model->segments.slots[rollback->slot].base + begin, end - begin);
	return CALL_WAIT;
}

void rollback_slot_copied(struct model *model)
{
	struct rollback *rollback = &model->rollback;
	const struct slot_header *source = model->versions.slots[rollback->source - 1];
	struct slot_header *slot = model->versions.slots[rollback->slot];

	versions_unpin(&model->versions, (uint32_t)rollback->source - 1);
	slot->step = source->step;
	slot->updates = source->updates;
	slot->calls = source->calls;
	slot->published_us = source->published_us;
	memcpy(slot->profiles, source->profiles, sizeof slot->profiles);
	rollback->state = ROLLBACK_FILLED;
}
