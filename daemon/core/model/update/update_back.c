/*
 * A version from before becomes the newest of all. See update.h.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/model/update/update.h"

#include "daemon/core/model/profile_change.h"
#include "daemon/core/model/update/seen.h"
#include "daemon/core/model/update/version_metadata.h"
#include "daemon/core/model/update/version_notes.h"
#include "daemon/core/model/history.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

/* Writes into the histories that the average went back. Profiles that the version lacks begin with the next snapshot. */
static void back_record(struct model *model, const struct geometry *geometry, const struct slot_header *target,
                        const char *change, uint64_t step)
{
	char from[64], to[64];

	snprintf(from, sizeof from, "step %" PRIu64, step);
	snprintf(to, sizeof to, "step %" PRIu64, target->step);
	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		int32_t index = geometry_profile(geometry, model->geometry->profiles[p].name);
		struct history_entry entry = {
			.step = target->step,
			.updates = index >= 0 ? target->profiles[index].updates : 0,
			.change = change,
			.from = from,
			.to = strcmp(change, "rewound") == 0 ? NULL : to,
		};

		/* Without memory the average is right and its history lacks a line. */
		if (index >= 0)
			(void)history_append(&model->histories.of[p], &entry);
	}
}

/* Makes a version of other profiles the old average, from which the next update goes on. Returns the former one. */
static struct old_average old_average_swap(struct model *model, struct old_average *old_average)
{
	if (model->old_average.geometry)
		versions_disinherit(&model->versions);
	versions_reopen_inherited(&model->versions, (void *)old_average->memory.base);
	return old_average_take(&model->old_average, old_average);
}

/* Takes the version's norms, with which norm_jump compares the next snapshot. If the version has other tensors, there are none. */
static void norms_take(struct model *model, const struct update_back *back, const struct slot_header *target, bool has_others)
{
	const uint32_t tensor_count = model->manifest->tensor_count;
	const double *squares = has_others         ? NULL
	                        : back->generation ? back->generation->value_squares
	                                           : version_notes_squares(target, tensor_count);

	memset(model->update.results, 0, tensor_count * sizeof *model->update.results);
	if (squares)
		update_take_norms(&model->update, squares, tensor_count);
}

void update_abandon_steps(struct model *model, const struct host *host, uint64_t step)
{
	seen_end_at(model->segments.seen, step);
	norms_clear(&model->update.norms);
	reads_end_at(&model->reads, step);
	facts_fork(&model->facts, host, step, model->update.version_next);
}

void update_rewind(struct model *model, const struct host *host, const struct instant *now,
                   const struct update_back *back, struct counters *counters)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct geometry *geometry =
		back->old_average ? back->old_average->geometry : model_slot_geometry(model, back->slot);
	const bool has_others = manifest_compare(geometry->manifest, model->manifest, NULL) != 0;
	struct slot_header *target =
		back->old_average ? (void *)back->old_average->memory.base : model->versions.slots[back->slot];
	uint64_t step = newest ? newest->step : model->facts.step;
	struct old_average before = { 0 };
	char *metadata = NULL;

	if (back->generation) {
		generation_slot_write(back->generation, target);
		metadata = back->generation->facts.metadata;
		back->generation->facts.metadata = NULL;
	} else if (model->versions.writing != (int32_t)back->slot) {
		counters->leases_revoked += versions_reopen(&model->versions, back->slot);
	}
	back_record(model, geometry, target, back->change, step);
	version_metadata_write(model, geometry, target, metadata);
	norms_take(model, back, target, has_others);
	version_notes_write(target, metadata, has_others ? NULL : model->update.results, geometry->manifest->tensor_count);
	facts_take_metadata(&model->facts, metadata);
	if (back->old_average)
		before = old_average_swap(model, back->old_average);
	update_abandon_steps(model, host, target->step);
	model->facts.unseeded = 0;
	update_publish(model, now, counters);
	if (!back->old_average && model->old_average.geometry && !model_newest_is_old(model)) {
		versions_disinherit(&model->versions);
		before = old_average_take(&model->old_average, &before);
	}
	old_average_drop(&before, host);
	model->update.coalesced_count = 0;
}
