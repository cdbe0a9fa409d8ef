/*
 * Orders the slots and stages that a model needs (model/memory/growth.h), and gives spare slots back.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/host.h"

struct model;
struct service;

/* Orders the slot that an update or a rollback wants. Returns whether a slot is on its way. */
bool growth_slot_order(struct service *service, struct model *model);

/* A rank should have `count` stages at once. Returns how many of them there is room for. is_late: see service_order. */
uint32_t growth_stages_admit(struct service *service, struct model *model, uint32_t rank, uint32_t count,
			     bool *ret_is_late);

/* Orders a further stage for a trainer that finds none free, unless it has to wait for a moment alone. False: it gets none. */
bool growth_stage_order(struct service *service, struct model *model, uint32_t rank);

/* growth_is_wanted: whether the model still has the segment that an order fills. growth_made takes over what was filled. */
bool growth_is_wanted(const struct model *model, const struct segment_order *order);
void growth_made(struct service *service, struct model *model, const struct segment_order *order);

/* Takes over the segment of an extra slot, or the host's refusal. */
void growth_extra_made(struct service *service, struct model *model, const struct segment_order *order);

/* Orders the slot that snapshot= will need, and gives back the slots that nothing has needed for a while. */
void growth_sweep(struct service *service, const struct instant *now, struct model *model);
