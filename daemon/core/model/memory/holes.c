/*
 * Says where a segment's holes are. See holes.h.
 */
#include "daemon/core/model/memory/holes.h"

#include "proto/wire/layout.h"

void holes_slot(const struct geometry *geometry, struct memory *slot)
{
	slot->hole_offset = geometry->region_offsets[0];
	slot->hole_bytes = geometry->notes_offset - slot->hole_offset;
}

void holes_stages(uint64_t stage_bytes, uint32_t first_count, uint32_t stage_count, struct memory *stages)
{
	uint64_t stride, first_end, end;

	/* Sizes were checked when the stages were laid out. */
	(void)layout_stage_bytes(stage_bytes, first_count, &stride, &first_end);
	(void)layout_stage_bytes(stage_bytes, stage_count, &stride, &end);
	stages->hole_offset = first_end;
	stages->hole_bytes = end - first_end;
}

uint64_t holes_slots(const struct geometry *geometry, uint32_t slot_count, bool are_whole, struct memory *ret_slots)
{
	uint64_t sum = 0;

	for (uint32_t i = 0; i < slot_count; i++) {
		struct memory *slot = &ret_slots[i];

		*slot = (struct memory){ .bytes = geometry->slot_bytes, .fd = -1, .fd_read_only = -1 };
		if (!are_whole && i >= HOLES_SLOT_COUNT)
			holes_slot(geometry, slot);
		if (__builtin_add_overflow(sum, slot->bytes - slot->hole_bytes, &sum) || sum > INT64_MAX)
			sum = INT64_MAX;
	}
	return sum;
}
