/*
 * Fills holes with memory when a model needs it, and gives it back. See growth_orders.h.
 */
#include "daemon/core/lifecycle/growth_orders.h"

#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/catalog/limits.h"
#include "daemon/core/lifecycle/admit.h"
#include "daemon/core/lifecycle/eviction.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

/* Orders memory for the first bytes of a hole. They count in the limits at once. */
static int part_order(struct service *service, struct model *model, struct memory *memory, uint64_t bytes,
                      struct segment_order *order, struct reason *reason)
{
	int code;

	order->model = model->id;
	order->kind = ORDER_FILL;
	order->count = 1;
	order->memory[0] = *memory;
	order->memory[0].hole_bytes = bytes;
	memory->hole_offset += bytes;
	memory->hole_bytes -= bytes;
	code = service->stopping ? reason_set(reason, STATUS_ESHUTDOWN, "the daemon is shutting down")
	                          : service_order_more(service, model, order, reason);
	if (!code)
		return 0;
	memory->hole_offset -= bytes;
	memory->hole_bytes += bytes;
	return code;
}

/* The model's segment that an order fills in part; NULL: the model has it no more. */
static struct memory *part_memory(const struct model *model, const struct segment_order *order)
{
	uint64_t segment = order->memory[0].segment;
	struct memory *stages = &model->ranks[order->rank].stages.memory;

	if (segment_identity_kind(segment) == SEGMENT_STAGE)
		return stages->segment == segment ? stages : NULL;
	for (uint32_t i = 0; i < model->slot_count; i++)
		if (model->segments.slots[i].segment == segment)
			return (struct memory *)&model->segments.slots[i];
	return NULL;
}

bool growth_is_wanted(const struct model *model, const struct segment_order *order)
{
	/* A change of profiles replaces all slots. */
	if (order->kind == ORDER_EXTRA_SLOT)
		return model->segments.slots[0].segment == order->epoch;
	return part_memory(model, order) != NULL;
}

/* ---- slots ------------------------------------------------------------------------------------------------------- */

static void slot_refused(const struct service *service, struct model *model, int code, const struct reason *reason)
{
	model->growth.wish = GROWTH_REFUSED;
	/* Spare memory is not owed to anybody. If training then waits for readers, that has its own warning. */
	if (versions_whole_count(&model->versions) >= model->base_slot_count)
		return;
	if (!model->growth.told && code != STATUS_ESHUTDOWN)
		service_event(service, EVENT_WARNING, model->name, code,
		              "%s: %s, because there is no memory for another copy of the EMA: %s",
			      model->name,
			      versions_whole_count(&model->versions) == HOLES_SLOT_COUNT && model->versions.former >= 0
				      ? "if the job is killed, the nodes may have no common step to resume from"
				      : "training may pause while the EMA is being read or saved",
			      reason->text[0] ? reason->text : status_text(code));
	model->growth.told = true;
}

/* Orders the segment of an extra slot. Its size counts in the limits at once. */
static int extra_order(struct service *service, struct model *model, uint32_t slot)
{
	struct segment_order order = {
		.kind = ORDER_EXTRA_SLOT,
		.model = model->id,
		.epoch = model->segments.slots[0].segment,
		.rank = slot,
		.count = 1,
		.memory[0].bytes = model->geometry->slot_bytes,
		.is_optional = true,
	};
	int code;

	snprintf(order.label, sizeof order.label, "emad:%.50s", model->name);
	code = service->stopping ? STATUS_ESHUTDOWN : service_order(service, &order, false);
	if (!code)
		segments_take_extra(model, slot, &order.memory[0]);
	return code;
}

bool growth_slot_order(struct service *service, struct model *model)
{
	struct segment_order order = { .epoch = 0 };
	struct reason reason = { "" };
	struct memory *slot;
	int code;

	if (model->growth.wish != GROWTH_WANTED)
		return model->growth.wish == GROWTH_ORDERED;
	model->growth.wish = GROWTH_ORDERED;
	slot = &model->segments.slots[__builtin_ctz(model->versions.hollow)];
	order.is_optional = versions_whole_count(&model->versions) >= model->base_slot_count;
	if (order.is_optional && !limits_have_spare(service, model, model->geometry->slot_bytes))
		code = STATUS_EMEMORY;
	else if (slot->base)
		code = part_order(service, model, slot, slot->hole_bytes, &order, &reason);
	else
		code = extra_order(service, model, (uint32_t)(slot - model->segments.slots));
	if (!code)
		return true;
	slot_refused(service, model, code, &reason);
	service_mark_changed(service, model);
	return false;
}

static void slot_made(struct service *service, struct model *model, const struct memory *slot,
                      const struct segment_order *order)
{
	if (order->status != 0) {
		slot_refused(service, model, order->status, &order->reason);
		return;
	}
	versions_fill(&model->versions, (uint32_t)(slot - model->segments.slots));
	model->growth.wish = GROWTH_NONE;
	model->growth.told = false;
}

/* The files of snapshot= are due at fixed steps, and cannot wait for a slot. */
static bool writes_snapshots(const struct model *model)
{
	for (uint32_t p = 0; p < model->geometry->profile_count; p++)
		if (model->geometry->profiles[p].schedule.snapshot > 0)
			return true;
	return false;
}

void growth_extra_made(struct service *service, struct model *model, const struct segment_order *order)
{
	int code = order->status;

	if (code)
		segments_take_extra(model, order->rank, &(struct memory){ 0 });
	else
		code = segments_adopt_extra(model, order->rank, &order->memory[0], &service->host);
	model->growth.wish = code ? GROWTH_REFUSED : GROWTH_NONE;
}

void growth_sweep(struct service *service, const struct instant *now, struct model *model)
{
	uint64_t *due_ms = model->growth.spare_due_ms;
	uint32_t whole_count, needed_count;

	versions_keep_former(&model->versions, model_former_slot(model));
	if (versions_newest(&model->versions) && writes_snapshots(model) && growth_slot_prepare(model))
		(void)growth_slot_order(service, model);
	whole_count = versions_whole_count(&model->versions);
	while (due_ms[whole_count] != 0 && due_ms[whole_count] <= now->monotonic_ms && growth_spare_slot(model) >= 0) {
		segments_slot_free(model, (uint32_t)growth_spare_slot(model), &service->host);
		whole_count--;
	}
	needed_count = whole_count - (growth_spare_slot(model) < 0 ? 0 : versions_spare_count(&model->versions));
	for (uint32_t count = HOLES_SLOT_COUNT + 1; count <= model->slot_count; count++) {
		const uint64_t keep_ms = count > model->base_slot_count ? GROWTH_EXTRA_MS : GROWTH_SPARE_MS;

		if (count <= needed_count || count > whole_count)
			due_ms[count] = 0;
		else if (due_ms[count] == 0)
			due_ms[count] = now->monotonic_ms + keep_ms;
	}
}

/* ---- stages ------------------------------------------------------------------------------------------------------ */

static void stage_refused(const struct service *service, const struct model *model, uint32_t rank, uint64_t bytes,
                          int code, const struct reason *reason)
{
	struct rank *at = &model->ranks[rank];

	at->growth.more_bytes -= bytes;
	at->growth.wish = GROWTH_REFUSED;
	if (!at->growth.told && code != STATUS_ESHUTDOWN)
		service_event(service, EVENT_WARNING, model->name, code,
		              "%s: rank %" PRIu32 " has to wait for each update to be averaged, which slows "
		              "training, because there is no memory for a second copy of its weights: %s",
		              model->name, rank, reason->text[0] ? reason->text : status_text(code));
	at->growth.told = true;
}

uint32_t growth_stages_admit(struct service *service, struct model *model, uint32_t rank, uint32_t count,
			     bool *ret_is_late)
{
	struct rank *at = &model->ranks[rank];
	struct reason reason = { "" };
	int code;

	*ret_is_late = false;
	if (!model->grows || count == 1)
		return count;
	at->growth.more_bytes = (count - 1) * layout_page_round(at->stages.pieces->stage_bytes);
	code = eviction_make_room(service, model, &reason);
	*ret_is_late = code == EVICTION_PENDING;
	if (code < 0)
		stage_refused(service, model, rank, at->growth.more_bytes, code, &reason);
	return code < 0 ? 1 : count;
}

/* Whether a trainer without a free stage gets a further one: if it waits at every push, or for more than the update under way. */
static bool stage_is_worth_it(const struct model *model, const struct rank *rank)
{
	if (model->growth.wish == GROWTH_ORDERED)
		return false;
	return !model->update.applying || rank->growth.wait_count > 1;
}

bool growth_stage_order(struct service *service, struct model *model, uint32_t rank)
{
	struct rank *at = &model->ranks[rank];
	struct segment_order order = { .epoch = model->segments.records[rank].epoch, .rank = rank };
	uint64_t stride = layout_page_round(at->stages.pieces->stage_bytes);
	struct reason reason = { "" };
	int code;

	if (at->growth.wish == GROWTH_ORDERED)
		return true;
	if (at->stages.memory.hole_bytes == 0 || at->growth.wish == GROWTH_REFUSED)
		return false;
	if (!stage_is_worth_it(model, at))
		return true;
	at->growth.more_bytes += stride;
	code = part_order(service, model, &at->stages.memory, stride, &order, &reason);
	at->growth.wish = GROWTH_ORDERED;
	if (code)
		stage_refused(service, model, rank, stride, code, &reason);
	return !code;
}

static void stage_made(struct service *service, struct model *model, const struct segment_order *order)
{
	struct rank *rank = &model->ranks[order->rank];

	if (order->status != 0) {
		stage_refused(service, model, order->rank, order->memory[0].hole_bytes, order->status, &order->reason);
		return;
	}
	rank->growth.wish = GROWTH_NONE;
	rank->growth.told = false;
	segments_stage_add(model, order->rank);
}

void growth_made(struct service *service, struct model *model, const struct segment_order *order)
{
	struct memory *memory = part_memory(model, order);

	if (order->status != 0) {
		memory->hole_offset = order->memory[0].hole_offset;
		memory->hole_bytes += order->memory[0].hole_bytes;
	}
	if (segment_identity_kind(memory->segment) == SEGMENT_STAGE)
		stage_made(service, model, order);
	else
		slot_made(service, model, memory, order);
	service_mark_changed(service, model);
}
