/*
 * Handing a model's averages on to another geometry. See profile_change.h.
 */
#include "daemon/core/model/profile_change.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/failpoint.h"
#include "daemon/core/model/history.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/ranks/seal.h"
#include "daemon/core/model/update/seen.h"

struct old_average old_average_take(struct old_average *old_average, struct old_average *other)
{
	struct old_average before = *old_average;

	*old_average = *other;
	*other = (struct old_average){ 0 };
	return before;
}

/* Whether some tensor that a profile holds goes on from an old average. */
static bool has_source(const struct old_average *old_average, const struct geometry *geometry, uint32_t profile)
{
	for (size_t at = profile; at < (size_t)geometry->manifest->tensor_count * geometry->profile_count;
	     at += geometry->profile_count)
		if (geometry->placements[at].entry != ENTRY_DROP && old_average->sources[at].entry != ENTRY_DROP)
			return true;
	return false;
}

int old_average_connect(struct old_average *old_average, const struct geometry *geometry)
{
	const size_t tensor_count = geometry->manifest->tensor_count, profile_count = geometry->profile_count;

	old_average->sources = calloc(tensor_count * profile_count, sizeof *old_average->sources);
	if (!old_average->sources)
		return -ENOMEM;
	geometry_sources(geometry, old_average->geometry, old_average->sources);
	for (uint32_t p = 0; p < profile_count; p++)
		if (!has_source(old_average, geometry, p))
			old_average->anew |= UINT32_C(1) << p;
	return 0;
}

void old_average_drop(struct old_average *old_average, const struct host *host)
{
	if (old_average->memory.base)
		host->memory_drop(host->context, &old_average->memory);
	geometry_destroy(old_average->geometry);
	free(old_average->sources);
	*old_average = (struct old_average){ 0 };
}

void profile_change_drop(struct model *model, const struct host *host)
{
	for (uint32_t i = 0; i < model->slot_count; i++)
		if (model->profile_change.slots[i].base)
			host->memory_drop(host->context, &model->profile_change.slots[i]);
	geometry_destroy(model->profile_change.geometry);
	model->profile_change = (struct profile_change){ 0 };
}

static bool profiles_equal(const struct geometry *geometry, const struct profile *profiles, uint32_t profile_count)
{
	return profile_compare(profiles, profile_count, geometry->profiles, geometry->profile_count, NULL) == 0;
}

/* Makes the histories for another geometry, in which profiles may have other places and rules, or be new. -ENOMEM. */
static int histories_make(const struct model *model, const struct geometry *geometry, struct histories *ret_histories)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	int code = 0;

	*ret_histories = (struct histories){ { NULL } };
	for (uint32_t p = 0; !code && p < geometry->profile_count; p++) {
		int32_t old = geometry_profile(model->geometry, geometry->profiles[p].name);
		char before[PROFILE_BYTES_MAX + 1] = "?", after[PROFILE_BYTES_MAX + 1] = "?";
		struct history_entry entry = { .change = "schedule", .from = before, .to = after };

		(void)profile_format(&geometry->profiles[p], after, sizeof after);
		if (old >= 0) {
			const struct slot_profile *facts = model_newest_facts(model, (uint32_t)old);

			(void)profile_format(&model->geometry->profiles[old], before, sizeof before);
			code = histories_copy(ret_histories, p, model->histories.of[old]);
			entry.updates = facts ? facts->updates : 0;
		} else {
			entry.change = "started";
			entry.from = NULL;
		}
		entry.step = newest ? newest->step : 0;
		if (!code && strcmp(before, after) != 0 && newest)
			code = history_append(&ret_histories->of[p], &entry);
	}
	if (code)
		histories_finish(ret_histories);
	return code;
}

/* The model keeps its slots, and averages into them by other profiles. */
static int geometry_swap(struct model *model, struct geometry *geometry, struct reason *reason)
{
	struct histories histories;
	int code = histories_make(model, geometry, &histories);

	if (code)
		return code;
	code = update_replan(model, geometry, reason);
	if (code) {
		histories_finish(&histories);
		return code;
	}
	histories_take(&model->histories, &histories);
	geometry_settle(geometry, model->geometry);
	model_take_geometry(model, geometry);
	saved_state_change(model);
	return 0;
}

static void profile_change_order(const struct model *model, struct segment_order *order)
{
	memset(order, 0, sizeof *order);
	order->model = model->id;
	order->kind = ORDER_PROFILE_SLOTS;
	order->count = model->base_slot_count;
	memcpy(order->memory, model->profile_change.slots, order->count * sizeof order->memory[0]);
	snprintf(order->label, sizeof order->label, "emad:%.50s", model->name);
}

/* Notes a change that needs new slots, and makes the order for them. */
static void slots_want(struct model *model, struct geometry *geometry, struct segment_order *order)
{
	model->profile_change.geometry = geometry;
	model->profile_change.slot_bytes_sum = holes_slots(geometry, model->base_slot_count, !model->grows,
	                                                   model->profile_change.slots);
	profile_change_order(model, order);
	/* From now on the trainers send the tensors that the present profiles drop. */
	for (uint32_t r = 0; r < model->world; r++)
		segments_mirror_stage(model, r, 0);
}

int profile_change_begin(struct model *model, const struct profile *profiles, uint32_t profile_count, bool *ret_done,
                         bool *ret_order, struct segment_order *order, struct reason *reason)
{
	struct geometry *geometry;
	int code;

	*ret_done = *ret_order = false;
	if (!model->profile_change.geometry && profiles_equal(model->geometry, profiles, profile_count)) {
		*ret_done = true;
		return 0;
	}
	if (model->profile_change.geometry)
		return 0;
	code = geometry_create(model->manifest, profiles, profile_count, MODEL_METADATA_BYTES, &geometry, reason);
	if (code)
		return code;
	/* Only slots of the same layout can stay. That holds for empty ones, too: the old average's `sources` are for their layout. */
	if (geometry_fits(geometry, model->geometry)) {
		if (model->update.applying) {
			model->profile_change =
				(struct profile_change){.geometry = geometry, .swaps = true, .made = true};
			return 0;
		}
		code = geometry_swap(model, geometry, reason);
		if (code)
			geometry_destroy(geometry);
		*ret_done = !code;
		return code;
	}
	slots_want(model, geometry, order);
	*ret_order = true;
	return 0;
}

int profile_change_resume(struct model *model, const struct profile *profiles, uint32_t profile_count,
                          struct segment_order *order, struct reason *reason)
{
	struct geometry *geometry;
	int code = geometry_create(model->manifest, profiles, profile_count, MODEL_METADATA_BYTES, &geometry, reason);

	if (code)
		return code;
	/* New slots are needed even if the profiles are the same again: some of them begin anew. */
	slots_want(model, geometry, order);
	model->profile_change.manages = model->facts.managed;
	model->profile_change.memory_owner = model->facts.memory_owner;
	return 0;
}

void profile_change_made(struct model *model, const struct segment_order *order, const struct host *host)
{
	if (order->status != 0) {
		profile_change_drop(model, host);
		return;
	}
	memcpy(model->profile_change.slots, order->memory, order->count * sizeof order->memory[0]);
	model->profile_change.made = true;
}

/* Frees an old average that has taken no memory. */
static void old_average_discard(struct old_average *old_average)
{
	geometry_destroy(old_average->geometry);
	free(old_average->sources);
	*old_average = (struct old_average){ 0 };
}

/* The old average that the newest version of a model becomes for a geometry; its memory is not taken yet. */
static int old_average_make(const struct model *model, const struct geometry *geometry,
                            struct old_average *ret_old_average)
{
	int code;

	*ret_old_average = (struct old_average){ 0 };
	if (!versions_newest(&model->versions))
		return 0;
	ret_old_average->geometry = geometry_share((struct geometry *)model_newest_geometry(model));
	code = old_average_connect(ret_old_average, geometry);
	if (code)
		old_average_discard(ret_old_average);
	return code;
}

/* Memory that the model's saved state still names. It is given back when the next saved state has been written. */
struct leavings {
	struct memory memory[SLOT_COUNT_MAX + 1];
	uint32_t count;
};

static void leavings_add(struct leavings *leavings, struct memory *memory)
{
	if (memory->base)
		leavings->memory[leavings->count++] = *memory;
	*memory = (struct memory){ 0 };
}

static void leavings_drop(struct leavings *leavings, const struct host *host)
{
	for (uint32_t i = 0; i < leavings->count; i++)
		host->memory_drop(host->context, &leavings->memory[i]);
}

/* Takes the memory of the newest version out of the model; all other slots are left over. */
static struct memory newest_take(struct model *model, struct leavings *ret_leavings)
{
	struct memory newest = { 0 };

	ret_leavings->count = 0;
	if (versions_newest(&model->versions)) {
		struct memory *memory = (struct memory *)model_newest_memory(model);

		newest = *memory;
		*memory = (struct memory){ 0 };
	}
	leavings_add(ret_leavings, &model->old_average.memory);
	old_average_drop(&model->old_average, NULL);
	for (uint32_t i = 0; i < model->slot_count; i++)
		leavings_add(ret_leavings, &model->segments.slots[i]);
	return newest;
}

/* Changes the profiles and keeps the slots. That had to wait for the end of an update, which used the plan. */
static int swap_adopt(struct model *model, const struct host *host, bool *ret_adopted, struct reason *reason)
{
	int code = geometry_swap(model, model->profile_change.geometry, reason);

	*ret_adopted = !code;
	if (!code && model->profile_change.manages)
		model->facts.managed = true;
	if (code)
		profile_change_drop(model, host);
	else
		model->profile_change = (struct profile_change){ 0 };
	return code;
}

/* Whether a snapshot waits that only the present profiles can average. */
static bool has_lacking_snapshot(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++)
		for (uint32_t i = 0; i < model->stage_count; i++)
			if (stage_state(&model->segments.records[r].stages[i]) == STAGE_READY &&
			    update_lacks(model, r, i, model->profile_change.geometry))
				return true;
	return false;
}

int profile_change_complete(struct model *model, const struct host *host, bool *ret_adopted, struct reason *reason)
{
	struct profile_change *profile_change = &model->profile_change;
	struct old_average old_average = { 0 };
	struct histories histories;
	struct leavings leavings;
	int code;

	*ret_adopted = false;
	if (!profile_change->made || model_is_pinned(model) || on_disk_fills(model) || has_lacking_snapshot(model))
		return 0;
	if (profile_change->swaps)
		return swap_adopt(model, host, ret_adopted, reason);
	code = histories_make(model, profile_change->geometry, &histories);
	if (!code)
		code = old_average_make(model, profile_change->geometry, &old_average);
	if (!code)
		code = update_replan(model, profile_change->geometry, reason);
	if (code) {
		histories_finish(&histories);
		old_average_discard(&old_average);
		profile_change_drop(model, host);
		return code;
	}
	histories_take(&model->histories, &histories);
	old_average.memory = newest_take(model, &leavings);
	model_take_geometry(model, profile_change->geometry);
	segments_adopt_slots(model, profile_change->slots);
	model->old_average = old_average;
	if (old_average.memory.base)
		versions_inherit(&model->versions, (struct slot_header *)(void *)old_average.memory.base);
	if (profile_change->manages)
		model->facts.managed = true;
	model->facts.memory_owner = profile_change->memory_owner;
	*profile_change = (struct profile_change){ 0 };
	*ret_adopted = true;
	FAILPOINT("profile-change-taken");
	saved_state_note(model);
	/*
	 * The saved state has the new slots by now. Had this daemon died before, the next one would have gone on with the
	 * former slots and their readers.
	 */
	model->segments.head->leased = 0;
	leavings_drop(&leavings, host);
	FAILPOINT("profile-change-done");
	return 0;
}

int profile_change_inherit(struct model *successor, const struct host *host, struct reason *reason)
{
	struct model *predecessor = successor->predecessor;
	struct old_average old_average;
	struct leavings leavings;
	struct histories histories;
	int code = histories_make(predecessor, successor->geometry, &histories);

	if (!code)
		code = old_average_make(predecessor, successor->geometry, &old_average);
	if (code) {
		histories_finish(&histories);
		return reason_set(reason, code,
				  "not enough memory to resume the earlier EMAs: free some host memory, and try again");
	}
	histories_take(&successor->histories, &histories);
	successor->recent = predecessor->recent;
	successor->reads = predecessor->reads;
	old_average.memory = newest_take(predecessor, &leavings);
	versions_hand_on(&predecessor->versions);
	successor->old_average = old_average;
	if (old_average.memory.base)
		versions_inherit(&successor->versions, (struct slot_header *)(void *)old_average.memory.base);
	update_continue(&successor->update, predecessor->update.version_next - 1);
	successor->segments.head->version = predecessor->segments.head->version;
	facts_inherit(&successor->facts, &predecessor->facts);
	seen_inherit(successor->segments.seen, predecessor->segments.seen);
	on_disk_inherit(successor, predecessor);
	model_detach(successor);
	/* From here on the predecessor's name is the successor's, also for a daemon that finds both. */
	FAILPOINT("successor-taken");
	saved_state_note(successor);
	FAILPOINT("successor-saved");
	predecessor->segments.head->gone = HEAD_GONE;
	FAILPOINT("successor-alone");
	leavings_drop(&leavings, host);
	return 0;
}
