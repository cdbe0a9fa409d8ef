/*
 * Holes: parts of a model's segments that have their place and no memory yet. growth.h says when they are filled.
 *
 *     slot:    | header | averages: a hole until they are needed | notes, description |
 *     stages:  | header | stage 0 | the others: a hole that gets shorter | pieces |
 */
#pragma once

#include "daemon/core/average/geometry.h"
#include "daemon/core/host.h"

enum { HOLES_SLOT_COUNT = 2 }; /* so many slots always have memory */

/* Makes all of a slot's averages a hole. */
void holes_slot(const struct geometry *geometry, struct memory *slot);

/* Makes a hole of all stages but the first ones. stage_bytes: the size of a snapshot. */
void holes_stages(uint64_t stage_bytes, uint32_t first_count, uint32_t stage_count, struct memory *stages);

/*
 * Sets the sizes and holes of slots that are to be made for a geometry. are_whole: there are no holes. Returns how much memory
 * they take together, INT64_MAX at the most.
 */
uint64_t holes_slots(const struct geometry *geometry, uint32_t slot_count, bool are_whole, struct memory *ret_slots);
