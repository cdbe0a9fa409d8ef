/*
 * Notes what updates and pushes need. See growth_state.h.
 */
#include "daemon/core/model/memory/growth_state.h"

void growth_slot_want(struct slot_growth *growth)
{
	if (growth->wish == GROWTH_NONE)
		growth->wish = GROWTH_WANTED;
}

void growth_slot_found(struct slot_growth *growth)
{
	if (growth->wish == GROWTH_REFUSED)
		growth->wish = GROWTH_NONE;
}

void growth_slots_forget(struct slot_growth *growth)
{
	growth->wish = GROWTH_NONE;
	growth->spare_due_ms = 0;
}

void growth_waits(struct stage_growth *growth)
{
	growth->wait_count++;
	growth->has_waited = true;
}

void growth_pushed(struct stage_growth *growth)
{
	if (!growth->has_waited)
		growth->wait_count = 0;
	growth->has_waited = false;
	if (growth->wish == GROWTH_REFUSED)
		growth->wish = GROWTH_NONE;
}

void growth_stages_have(struct stage_growth *growth, uint64_t more_bytes)
{
	growth->more_bytes = more_bytes;
}

void growth_stages_forget(struct stage_growth *growth)
{
	growth->wish = GROWTH_NONE;
	growth->wait_count = 0;
	growth->more_bytes = 0;
}
