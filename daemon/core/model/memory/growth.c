/*
 * Notes when a model needs another slot or stage. See growth.h.
 */
#include "daemon/core/model/memory/growth.h"

#include <string.h>

#include "daemon/core/model/model.h"

enum { PREPARED_BYTES_MIN = 2 * 1024 * 1024 }; /* a smaller slot is made in no time, when an update needs it */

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

/* How many slots let updates go on while one more version is held. */
static uint32_t slots_needed(const struct model *model)
{
	return HOLES_SLOT_COUNT + 1U + (model->versions.former >= 0);
}

bool growth_lacks_slot(const struct model *model)
{
	return model_has_known_trainer(model) && versions_whole_count(&model->versions) < slots_needed(model) &&
	       (model->versions.hollow == 0 || model->growth.told);
}

bool growth_slot_prepare(struct model *model)
{
	const uint32_t count = versions_whole_count(&model->versions);

	model->growth.spare_due_ms[slots_needed(model)] = 0;
	if (count >= slots_needed(model) || !model_has_known_trainer(model) || growth_lacks_slot(model) ||
	    model->geometry->slot_bytes < PREPARED_BYTES_MIN)
		return false;
	growth_slot_want(&model->growth);
	return growth_slot_is_coming(&model->growth);
}

int32_t growth_spare_slot(const struct model *model)
{
	const int32_t slot = model_is_available(model) ? versions_spare(&model->versions) : -1;

	/* Where segments cannot have holes, only whole segments can be given back. */
	return model->grows || slot >= (int32_t)model->base_slot_count ? slot : -1;
}

bool growth_slot_is_coming(const struct slot_growth *growth)
{
	return growth->wish == GROWTH_WANTED || growth->wish == GROWTH_ORDERED;
}

void growth_slots_forget(struct slot_growth *growth)
{
	growth->wish = GROWTH_NONE;
	memset(growth->spare_due_ms, 0, sizeof growth->spare_due_ms);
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
