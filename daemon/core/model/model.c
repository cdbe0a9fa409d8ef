/*
 * Creates and destroys a model, and answers questions about it. See model.h.
 */
#include "daemon/core/model/model.h"

#include "daemon/core/common/attributes.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/profile_change.h"
#include "daemon/core/model/ranks/rank.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* JSON quoting at most doubles compact JSON; the rest is names, numbers and a specification. */
const size_t MODEL_METADATA_BYTES =
        2 * (ATTRIBUTES_BYTES_MAX + METADATA_BYTES_MAX + HISTORY_BYTES_MAX + PROFILE_BYTES_MAX) + 4096;

/* How many stages of a rank have memory from the start. */
static uint32_t first_stage_count(const struct model *model)
{
	return model->grows ? 1 : model->stage_count;
}

/*
 * Works out how much a snapshot takes, and all segments together. Each rank's stages begin with a page for their header, and each
 * stage is rounded up to pages.
 */
static int sizes_make(struct model *model, bool has_begun, struct reason *reason)
{
	const uint64_t page_bytes = LAYOUT_PAGE_BYTES, head_bytes = layout_head_bytes(model->world, model->stage_count);
	/* A rank's list of pieces takes about as many bytes as the model's description without its profiles. */
	const size_t profiles_bytes = strlen((const char *)model->geometry->description) + 1;
	const uint64_t pieces_bytes = layout_page_round(model->geometry->description_bytes - profiles_bytes);
	uint64_t stage_bytes, bytes, all, sum = 0;
	bool overflow = false;

	for (uint32_t t = 0; t < model->manifest->tensor_count; t++) {
		const struct tensor *tensor = &model->manifest->tensors[t];

		overflow = overflow ||
		           __builtin_add_overflow(sum, tensor->element_count * dtype_bytes(tensor->dtype), &sum) ||
		           sum > INT64_MAX;
	}
	model->payload_bytes = sum;
	if (model->first_step_bytes == FIRST_STEP_UNKNOWN)
		model->first_step_bytes = sum; /* the gradients alone take as much as the weights */
	else
		overflow = overflow || __builtin_mul_overflow(model->first_step_bytes, model->world, &model->first_step_bytes);
	if (has_begun && model->first_step_bytes > sum)
		model->first_step_bytes = sum;
	stage_bytes = layout_page_round(sum) + (model->world - 1) * page_bytes;
	sum = head_bytes + model->world * (page_bytes + pieces_bytes);
	overflow = overflow || __builtin_mul_overflow(model->stage_count, stage_bytes, &bytes) ||
	           __builtin_add_overflow(sum, bytes, &all) ||
	           __builtin_mul_overflow(model->slot_count, model->geometry->slot_bytes, &bytes) ||
	           __builtin_add_overflow(all, bytes, &all) || all > INT64_MAX;
	if (overflow)
		return reason_set(reason, STATUS_ELIMIT,
		                  "model '%s' needs more than 2^63 bytes: %" PRIu32 " slots of %" PRIu64 " and %" PRIu32
		                  " stages",
		                  model->name, model->slot_count, model->geometry->slot_bytes, model->stage_count);
	model->base_bytes = sum + first_stage_count(model) * stage_bytes;
	(void)holes_slots(model->geometry, model->slot_count, !model->grows, model->segments.slots);
	return 0;
}

int model_create(const struct model_counts *counts, const char *name, struct manifest *manifest,
                 const struct profile *profiles, uint32_t profile_count, struct model **ret_model, struct reason *reason)
{
	struct model *model = calloc(1, sizeof *model);
	int code;

	if (!model) {
		manifest_destroy(manifest);
		return -ENOMEM;
	}
	model->manifest = manifest;
	model->world = counts->world;
	model->slot_count = counts->slots;
	model->stage_count = counts->stages;
	model->grows = counts->grows;
	model->first_step_bytes = counts->first_step_bytes;
	model->id = counts->id;
	snprintf(model->name, sizeof model->name, "%s", name);
	model->ranks = calloc(model->world, sizeof *model->ranks);
	code = model->ranks ? facts_init(&model->facts) : -ENOMEM;
	if (!code)
		code = update_init(&model->update, manifest->tensor_count);
	if (!code)
		code = geometry_create(manifest, profiles, profile_count, MODEL_METADATA_BYTES, &model->geometry, reason);
	if (!code)
		code = sizes_make(model, counts->has_begun, reason);
	if (code) {
		model_destroy(model, NULL);
		return code;
	}
	*ret_model = model;
	return 0;
}

struct model_counts model_counts_wanted(const struct settings *settings, const char *name, uint32_t world,
                                        const char *attributes)
{
	const struct defaults *defaults = defaults_find(settings->defaults, settings->default_count, name);
	struct model_counts counts = {
		.world = world,
		.slots = (uint32_t)(defaults && defaults->slot_count ? defaults->slot_count : settings->slot_count),
		.stages = (uint32_t)(defaults && defaults->stage_count ? defaults->stage_count : settings->stage_count),
		.grows = settings->grows,
	};

	if (attributes && attributes_nodes(attributes, NULL) > 1 && counts.slots < SLOT_COUNT_MAX)
		counts.slots++;
	return counts;
}

void model_memory_drop(struct model *model, const struct host *host)
{
	segments_drop(model, host);
	old_average_drop(&model->old_average, host);
	profile_change_drop(model, host);
	versions_finish(&model->versions);
}

void model_destroy(struct model *model, const struct host *host)
{
	if (!model)
		return;
	for (uint32_t r = 0; model->ranks && r < model->world; r++) {
		for (uint32_t i = 0; i < STAGE_COUNT_MAX; i++)
			enclosure_clear(&model->ranks[r].enclosures[i]);
		for (uint32_t i = 0; i < STAGE_COUNT_MAX; i++)
			upload_finish(&model->ranks[r].upload[i]);
		manifest_destroy(model->ranks[r].stages.pieces);
	}
	model_memory_drop(model, host);
	on_disk_finish(model, host);
	histories_finish(&model->histories);
	update_finish(&model->update);
	votes_finish(&model->votes);
	facts_finish(&model->facts);
	geometry_destroy(model->geometry);
	manifest_destroy(model->manifest);
	free(model->changes);
	free(model->ranks);
	free(model);
}

void model_detach(struct model *successor)
{
	successor->predecessor->successor = NULL;
	successor->predecessor = NULL;
	model_set_state(successor, successor->state == MODEL_INHERITING ? MODEL_SERVING : MODEL_ALLOCATING);
}

bool model_has_memory(const struct model *model)
{
	return model->segments.head != NULL;
}

bool model_has_trainer(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++)
		if (model->ranks[r].trainer.attached_peer != 0 || model->ranks[r].trainer.registered_peer != 0)
			return true;
	return false;
}

bool model_has_known_trainer(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++) {
		const struct trainer *trainer = &model->ranks[r].trainer;

		if ((trainer->attached_peer != 0 && trainer->attached_peer != PEER_AWAITED) || trainer->registered_peer != 0)
			return true;
	}
	return false;
}

bool model_is_updating(const struct model *model)
{
	const struct update *update = &model->update;

	return update->applying || update->awaits_votes || update->room_due_ms != 0 || (model->world == 1 && model_lag(model) > 0);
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
	return model_has_name(model) && !model->facts.scored;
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

	for (uint32_t r = 0; model_has_memory(model) && r < model->world; r++) {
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

/* A removed model keeps its memory while a disk job pins it, which may take long. An update ends in a moment. */
uint64_t model_bytes_held(const struct model *model)
{
	return model->state != MODEL_DRAINING || model->pin_count > 0 ? model_bytes(model) : 0;
}
