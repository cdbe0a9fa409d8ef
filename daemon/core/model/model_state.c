/*
 * What a model is at the moment. See model.h.
 */
#include "daemon/core/model/model.h"

#include <errno.h>
#include <string.h>

#include "daemon/core/model/ranks/rank.h"

/* JSON quoting at most doubles compact JSON; the rest is names, numbers and a specification. */
const size_t MODEL_METADATA_BYTES =
        2 * (ATTRIBUTES_BYTES_MAX + METADATA_BYTES_MAX + HISTORY_BYTES_MAX + PROFILE_BYTES_MAX) + 4096;

void model_serve(struct model *model)
{
	model->recovers = false;
	model->serving = true;
}

void model_recover(struct model *model)
{
	model->recovers = true;
}

void model_yield(struct model *model, bool yields)
{
	model->yields = model->removed = yields;
}

void model_part(struct model *successor)
{
	successor->predecessor->successor = NULL;
	successor->predecessor = NULL;
}

int model_note_changes(struct model *model, const char *changes)
{
	model->changes = strdup(changes);
	return model->changes ? 0 : -ENOMEM;
}

void model_take_geometry(struct model *model, struct geometry *geometry)
{
	geometry_destroy(model->geometry);
	model->geometry = geometry;
}

bool model_newest_is_old(const struct model *model)
{
	return model->old_average.geometry && model->versions.current == (int32_t)model->slot_count;
}

const struct geometry *model_newest_geometry(const struct model *model)
{
	return model_newest_is_old(model) ? model->old_average.geometry : model->geometry;
}

const struct slot_profile *model_newest_facts(const struct model *model, uint32_t profile)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	int32_t index = geometry_profile(model_newest_geometry(model), model->geometry->profiles[profile].name);

	if (!newest || index < 0 || (model_newest_is_old(model) && model->old_average.anew >> profile & 1))
		return NULL;
	return &newest->profiles[index];
}

const struct memory *model_newest_memory(const struct model *model)
{
	return model_slot_memory(model, (uint32_t)model->versions.current);
}

const struct geometry *model_slot_geometry(const struct model *model, uint32_t slot)
{
	return slot == model->slot_count ? model->old_average.geometry : model->geometry;
}

bool model_is_averaged_together(const struct model *model)
{
	/* A trainer that votes on its own weights does so in a ballot of its own number. */
	return model->facts.ballot != 0 && model->facts.ballot != model->segments.records[0].client;
}

int32_t model_former_slot(const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	if (!newest || newest->step == 0 || !model_is_averaged_together(model))
		return -1;
	return versions_kept(&model->versions, newest->step - 1, &model->facts);
}

const struct memory *model_slot_memory(const struct model *model, uint32_t slot)
{
	return slot == model->slot_count ? &model->old_average.memory : &model->segments.slots[slot];
}

bool model_is_listed(const struct model *model)
{
	return !model->removed && !model->predecessor && !model->facts.scored;
}

const uint64_t *model_newest_step(const struct model *model)
{
	return model->facts.has_step ? &model->facts.step : NULL;
}

uint64_t model_engine_lag(const struct model *model, const struct engine *engine)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	return newest && newest->step > engine->step ? newest->step - engine->step : 0;
}

uint32_t model_lag(const struct model *model)
{
	uint32_t lag = 0;

	for (uint32_t r = 0; model->serving && r < model->world; r++) {
		uint32_t pending = rank_pending(&model->segments.records[r], model->stage_count);

		if (pending > lag)
			lag = pending;
	}
	return lag;
}

bool model_slot_fits(const struct geometry *geometry, const uint8_t *slot)
{
	for (uint32_t p = 0; p < geometry->profile_count; p++) {
		const struct image *image = geometry->images[p];
		const uint8_t *region = slot + geometry->region_offsets[p];
		uint64_t json_bytes;

		memcpy(&json_bytes, region, sizeof json_bytes);
		if (json_bytes != image->data_offset - sizeof json_bytes ||
		    memcmp(region + sizeof json_bytes, image->header, image->header_fixed_bytes) != 0)
			return false;
	}
	return true;
}

/*
 * Counts slots that are being made for other profiles, too, and the old average. The first stages are kept for every rank, whether
 * its trainer is there or not.
 */
uint64_t model_bytes(const struct model *model)
{
	uint64_t sum = model->base_bytes + model->profile_change.slot_bytes_sum + model->old_average.memory.bytes +
	               model->rollback.memory.bytes;

	for (uint32_t i = 0; i < model->slot_count; i++)
		sum += model->segments.slots[i].bytes - model->segments.slots[i].hole_bytes;
	for (uint32_t r = 0; r < model->world; r++)
		sum += model->ranks[r].growth.more_bytes;
	return sum;
}

/*
 * Whether a model's memory counts. A removed model keeps its memory while one of its slots is written to disk, which may take long. A
 * model that gives way to another one is only removed after that.
 */
static bool is_held(const struct model *model)
{
	return !model->removed || (on_disk_busy(model) && !model->yields);
}

uint64_t model_bytes_held(const struct model *model)
{
	return is_held(model) ? model_bytes(model) : 0;
}
