/*
 * Notes when a model needs another slot or stage. See growth.h.
 */
#include "daemon/core/model/memory/growth.h"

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

void growth_stages_forget(struct stage_growth *growth)
{
	growth->wish = GROWTH_NONE;
	growth->wait_count = 0;
	growth->more_bytes = 0;
}
