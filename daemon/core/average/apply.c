/*
 * Walks the runs of a block through the kernels. See apply.h.
 */
#include "daemon/core/average/apply.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/average/rounded.h"
#include "proto/tensor/convert.h"
#include "proto/tensor/nonfinite.h"

/* A block of a copy moves as much as a block of a plan. */
enum { COPY_BLOCK_BYTES = 2 * 1024 * 1024 };

int apply_init(struct apply *apply, const struct plan *plan)
{
	memset(apply, 0, sizeof *apply);
	apply->plan = plan;
	apply->kernels = kernel_best();
	apply->runs = calloc((size_t)plan->run_count + 1, sizeof *apply->runs);
	apply->drifts = calloc((size_t)plan->run_count * plan->geometry->profile_count + 1, sizeof *apply->drifts);
	apply->infinite = calloc((size_t)plan->geometry->manifest->tensor_count + 1, sizeof *apply->infinite);
	apply->resting.runs = calloc((size_t)plan->run_count + 1, sizeof *apply->resting.runs);
	if (!apply->runs || !apply->drifts || !apply->infinite || !apply->resting.runs ||
	    decays_init(&apply->decays, plan->geometry->profiles, plan->geometry->profile_count) != 0) {
		apply_finish(apply);
		return -ENOMEM;
	}
	return 0;
}

void apply_finish(struct apply *apply)
{
	free(apply->runs);
	free(apply->drifts);
	free(apply->infinite);
	free(apply->resting.runs);
	decays_finish(&apply->decays);
	apply->runs = NULL;
	apply->drifts = NULL;
	apply->infinite = NULL;
	apply->resting.runs = NULL;
}

/* A stretch of one tensor that lies dense both in the stage and in the slots. */
struct stretch {
	const struct placement *placements; /* of the tensor, by profile */
	const struct placement *sources;    /* of the tensor in the old slot, by profile */
	enum dtype dtype;                   /* of the pushed values */
	uint64_t element_bytes;
	const uint8_t *source;
	uint64_t first;  /* the tensor's element with which the stretch begins */
	uint64_t origin; /* the tensor's first element in the slot, counted in elements: chunks end on whole vectors */
	uint32_t count;
};

/* The sums of the run that is being averaged. */
struct sums {
	struct kernel_lanes value_squares;
	struct kernel_lanes drift[PROFILE_COUNT_MAX];
	bool counted; /* value_squares has the run's values, because some profile averages them */
};

/* Values of a chunk in the work types: as they lie in memory, or widened into a buffer on first use. */
struct chunk {
	_Alignas(64) float narrow[KERNEL_CHUNK];
	_Alignas(64) double wide[KERNEL_CHUNK];
	_Alignas(64) double shadow[KERNEL_CHUNK]; /* the shadow of one profile whose dtype has changed */
	const void *f32, *f64;
};

/* Converts floats to a work type. Returns the source itself if it has that type. */
static const void *widened(const struct kernel_set *kernels, enum dtype work, enum dtype dtype, const void *source,
                           size_t count, void *buffer)
{
	if (dtype == work)
		return source;
	if (work == DTYPE_F64)
		kernels->widen_f64[dtype](buffer, source, count);
	else
		kernels->widen_f32[dtype](buffer, source, count);
	return buffer;
}

/* Whether a profile goes on from an old shadow of the tensor. */
static bool continues(const struct apply *apply, const struct placement *source)
{
	return apply->shadow && source->entry != ENTRY_DROP;
}

static struct schedule_result action_of(const struct apply *apply, const struct placement *placement,
                                        const struct placement *source, uint32_t profile)
{
	const struct apply_profile *at = &apply->profiles[profile];

	if (!continues(apply, source))
		return at->start;
	switch (at->mode) {
	case APPLY_UPDATE:
		return at->actions[placement->group];
	case APPLY_SEED:
		return (struct schedule_result){ ACTION_COPY, 0 };
	case APPLY_REFINE:
	case APPLY_HOLD:
		break;
	}
	return (struct schedule_result){ ACTION_NOOP, 1 };
}

static const uint8_t *shadow_at(const struct apply *apply, const struct placement *source, uint64_t first)
{
	return apply->shadow + source->offset + first * dtype_bytes(source->dtype);
}

/* Copies an average from the old slot, converted if its dtype has changed. */
static void keep(const struct apply *apply, const struct placement *placement, const struct placement *source,
                 const struct stretch *stretch)
{
	uint64_t element_bytes = dtype_bytes(placement->dtype);
	uint8_t *target = apply->target + placement->offset + stretch->first * element_bytes;
	_Alignas(64) double buffer[KERNEL_CHUNK];

	if (source->dtype == placement->dtype) {
		apply->kernels->move(target, shadow_at(apply, source, stretch->first), stretch->count * element_bytes);
		return;
	}
	for (uint32_t done = 0; done < stretch->count; done += KERNEL_CHUNK) {
		uint32_t left = stretch->count - done, count = left < KERNEL_CHUNK ? left : KERNEL_CHUNK;

		memcpy(target + done * element_bytes,
		       widened(apply->kernels, placement->dtype, source->dtype,
		               shadow_at(apply, source, stretch->first + done), count, buffer),
		       count * element_bytes);
	}
}

/* Copies an entry that is not averaged, from the stage or from the old slot. */
static void carry(const struct apply *apply, const struct placement *placement, const struct placement *source,
                  bool fresh, const struct stretch *stretch)
{
	uint64_t element_bytes = dtype_bytes(placement->dtype);

	if (fresh || !continues(apply, source))
		apply->kernels->move(apply->target + placement->offset + stretch->first * element_bytes,
		                     stretch->source, stretch->count * element_bytes);
	else
		apply->kernels->move(apply->target + placement->offset + stretch->first * element_bytes,
		                     shadow_at(apply, source, stretch->first), stretch->count * element_bytes);
}

/* Whether an entry that is not averaged takes the snapshot's value. */
static bool takes_value(const struct apply *apply, enum schedule_entry entry, uint32_t profile)
{
	const struct apply_profile *at = &apply->profiles[profile];

	switch (at->mode) {
	case APPLY_UPDATE:
		return entry == ENTRY_COPY || (entry == ENTRY_FIRST && at->is_first);
	case APPLY_SEED:
		return true;
	case APPLY_REFINE:
	case APPLY_HOLD:
		break;
	}
	return false;
}

/* How one profile averages a stretch: whatever stays the same from chunk to chunk. */
struct blend {
	uint32_t profile;
	enum dtype dtype; /* of the average, the work type */
	enum schedule_form form;
	struct schedule_result action;
	uint64_t element_bytes;
	uint64_t origin;       /* the stretch's first element in the slot, counted in elements */
	uint8_t *target;
	const uint8_t *shadow; /* NULL where there is none */
	enum dtype shadow_dtype;
	uint64_t shadow_element_bytes;
	const uint8_t *average, *start; /* in the new slot: the two that a corrected average is made of; else NULL */
	enum dtype rounding;   /* to which each operation is rounded: the weights' dtype, or that of the average */
};

static struct blend blend_of(const struct apply *apply, const struct stretch *stretch, uint32_t profile,
                             struct schedule_result action)
{
	const struct placement *placement = &stretch->placements[profile], *source = &stretch->sources[profile];
	const struct correction *correction = &apply->plan->geometry->corrections[profile];
	const struct schedule *schedule = &apply->plan->geometry->profiles[profile].schedule;
	uint64_t element_bytes = dtype_bytes(placement->dtype);
	uint64_t at = placement->offset + stretch->first * element_bytes;
	struct blend blend = {
		.profile = profile,
		.dtype = placement->dtype,
		.form = apply->profiles[profile].form,
		.action = action,
		.element_bytes = element_bytes,
		.origin = at / element_bytes,
		.target = apply->target + at,
		.shadow_dtype = placement->dtype,
		.rounding = rounded_is(schedule, stretch->dtype) ? stretch->dtype : placement->dtype,
	};

	if (action.action == ACTION_LERP && placement->dtype == DTYPE_F32)
		blend.action.decay = schedule_decay_rounded(schedule, action.decay);
	if (continues(apply, source)) {
		blend.shadow = shadow_at(apply, source, stretch->first);
		blend.shadow_dtype = source->dtype;
		blend.shadow_element_bytes = dtype_bytes(source->dtype);
	}
	if (correction->is_made && blend.shadow && apply->profiles[profile].mode == APPLY_UPDATE) {
		blend.average = apply->target + stretch->placements[correction->average].offset + stretch->first * element_bytes;
		blend.start = apply->target + stretch->placements[correction->start].offset + stretch->first * element_bytes;
	}
	return blend;
}

/* Averages `count` elements, from element `done` of the stretch on. value and shadow are in the work type. */
static void blend_apply(const struct kernel_set *kernels, const struct blend *blend, uint32_t done, const void *shadow,
                        const void *value, size_t count, struct kernel_lanes *drift,
                        struct kernel_lanes *value_squares)
{
	void *target = blend->target + done * blend->element_bytes;
	unsigned phase = (unsigned)((blend->origin + done) % KERNEL_LANES);

	if (blend->action.action == ACTION_COPY) {
		if (blend->dtype == DTYPE_F64)
			kernels->assign_f64(target, shadow, value, count, phase, drift, value_squares);
		else
			kernels->assign_f32(target, shadow, value, count, phase, drift, value_squares);
		return;
	}
	if (blend->rounding != blend->dtype) {
		const struct rounded_update update = { kernels, blend->rounding, blend->form, blend->action.decay };

		rounded_update(&update, target, shadow, value, count, phase, drift, value_squares);
		return;
	}
	if (blend->dtype == DTYPE_F64)
		kernels->update_f64[blend->form](target, shadow, value, count, phase, blend->action.decay, drift,
		                                 value_squares);
	else
		kernels->update_f32[blend->form](target, shadow, value, count, phase, blend->action.decay, drift,
		                                 value_squares);
}

/* Averages one chunk into all profiles of `blends`. */
static void chunk_blend(const struct apply *apply, const struct stretch *stretch, const struct blend *blends,
                        uint32_t blend_count, uint32_t done, uint32_t count, struct chunk *chunk, struct sums *sums)
{
	const uint8_t *source = stretch->source + done * stretch->element_bytes;
	struct kernel_lanes *value_squares = &sums->value_squares;

	chunk->f32 = chunk->f64 = NULL;
	for (uint32_t i = 0; i < blend_count; i++) {
		const struct blend *blend = &blends[i];
		const void **value = blend->dtype == DTYPE_F64 ? &chunk->f64 : &chunk->f32;
		const void *shadow = NULL;

		if (!*value)
			*value = widened(apply->kernels, blend->dtype, stretch->dtype, source, count,
			                 blend->dtype == DTYPE_F64 ? (void *)chunk->wide : (void *)chunk->narrow);
		if (blend->shadow)
			shadow = widened(apply->kernels, blend->dtype, blend->shadow_dtype,
			                 blend->shadow + done * blend->shadow_element_bytes, count, chunk->shadow);
		blend_apply(apply->kernels, blend, done, shadow, *value, count, &sums->drift[blend->profile],
		            value_squares);
		value_squares = NULL;
	}
	/*
	 * Replaces corrected averages, because the two that each is made of are ready only now. Blending them above was for the
	 * sums alone.
	 */
	for (uint32_t i = 0; i < blend_count; i++) {
		const struct blend *blend = &blends[i];
		const uint64_t at = done * blend->element_bytes;

		if (blend->average && blend->rounding != blend->dtype)
			rounded_approach(blend->rounding, (void *)(blend->target + at), (const void *)(blend->average + at),
			                 (const void *)(blend->start + at), chunk->f32, count, (float)apply->profiles[blend->profile].bias);
		else if (blend->average)
			correction_make(blend->dtype, blend->target + at, blend->average + at, blend->start + at,
			                blend->dtype == DTYPE_F64 ? chunk->f64 : chunk->f32, count,
			                apply->profiles[blend->profile].bias);
	}
}

/*
 * Averages a stretch chunk by chunk, so that several profiles, or a conversion before them, read the values from memory only
 * once and then from the first-level cache.
 */
static void stretch_blend(const struct apply *apply, const struct stretch *stretch, const struct blend *blends,
                          uint32_t blend_count, struct sums *sums)
{
	struct chunk chunk;
	uint32_t done = 0;

	while (done < stretch->count) {
		uint32_t left = stretch->count - done;
		uint32_t count = KERNEL_CHUNK - (uint32_t)((stretch->origin + stretch->first + done) % KERNEL_CHUNK);

		if (count > left)
			count = left;
		chunk_blend(apply, stretch, blends, blend_count, done, count, &chunk, sums);
		done += count;
	}
}

/* Does a profile's part of a stretch if that takes no arithmetic. True: the profile must be blended. */
static bool profile_apply(const struct apply *apply, const struct stretch *stretch, uint32_t profile,
                          struct schedule_result *ret_action)
{
	const struct placement *placement = &stretch->placements[profile], *source = &stretch->sources[profile];
	uint64_t element_bytes = dtype_bytes(placement->dtype);

	if (placement->entry == ENTRY_DROP)
		return false;
	if (placement->entry != ENTRY_AVERAGE) {
		carry(apply, placement, source, takes_value(apply, placement->entry, profile), stretch);
		return false;
	}
	if (apply->profiles[profile].mode == APPLY_REFINE && continues(apply, source) && source->dtype == placement->dtype &&
	    refine_applies(apply->profiles[profile].refinement, stretch->dtype, placement->dtype)) {
		refine(apply->profiles[profile].refinement, stretch->dtype, stretch->source, placement->dtype,
		       shadow_at(apply, source, stretch->first), apply->target + placement->offset + stretch->first * element_bytes,
		       stretch->count);
		return false;
	}
	*ret_action = action_of(apply, placement, source, profile);
	switch (ret_action->action) {
	case ACTION_COPY:
	case ACTION_LERP:
		return true;
	case ACTION_NOOP:
		keep(apply, placement, source, stretch);
		break;
	case ACTION_ZERO:
		memset(apply->target + placement->offset + stretch->first * element_bytes, 0,
		       stretch->count * element_bytes);
		break;
	}
	return false;
}

static void stretch_apply(const struct apply *apply, const struct stretch *stretch, struct sums *sums)
{
	struct blend blends[PROFILE_COUNT_MAX];
	struct schedule_result action;
	uint32_t blend_count = 0;

	for (uint32_t p = 0; p < apply->plan->geometry->profile_count; p++)
		if (profile_apply(apply, stretch, p, &action))
			blends[blend_count++] = blend_of(apply, stretch, p, action);
	if (blend_count == 0)
		return;
	sums->counted = true;
	if (blend_count > 1 || stretch->dtype != blends[0].dtype || blends[0].shadow_dtype != blends[0].dtype ||
	    blends[0].average)
		stretch_blend(apply, stretch, blends, blend_count, sums);
	else
		blend_apply(apply->kernels, &blends[0], 0, blends[0].shadow, stretch->source, stretch->count,
		            &sums->drift[blends[0].profile], &sums->value_squares);
}

/* Whether any profile takes something from this snapshot: if all keep what they have, its values are not looked at. */
static bool reads_values(const struct apply *apply, const struct stretch *stretch)
{
	for (uint32_t p = 0; p < apply->plan->geometry->profile_count; p++) {
		const struct placement *placement = &stretch->placements[p], *source = &stretch->sources[p];

		if (placement->entry == ENTRY_DROP)
			continue;
		if (!continues(apply, source))
			return true;
		if (placement->entry != ENTRY_AVERAGE ? takes_value(apply, placement->entry, p)
		                                      : action_of(apply, placement, source, p).action != ACTION_NOOP)
			return true;
	}
	return false;
}

/* Keeps a tensor's old shadow in all profiles. There is one, because a first snapshot is only ever refused whole. */
static void stretch_keep(const struct apply *apply, const struct stretch *stretch)
{
	for (uint32_t p = 0; p < apply->plan->geometry->profile_count; p++) {
		const struct placement *placement = &stretch->placements[p];

		if (placement->entry == ENTRY_AVERAGE)
			keep(apply, placement, &stretch->sources[p], stretch);
		else if (placement->entry != ENTRY_DROP)
			carry(apply, placement, &stretch->sources[p], false, stretch);
	}
}

static void stretch_advance(struct stretch *stretch, const struct run *run)
{
	stretch->source += run->count * stretch->element_bytes;
	stretch->first += run->stride;
}

static void run_keep(struct apply *apply, uint32_t index, struct stretch *stretch)
{
	const struct run *run = &apply->plan->runs[index];
	uint32_t profile_count = apply->plan->geometry->profile_count;

	for (uint32_t i = 0; i < run->repeat; i++, stretch_advance(stretch, run))
		stretch_keep(apply, stretch);
	apply->runs[index].value_squares = SQUARES_UNKNOWN;
	memset(&apply->drifts[(size_t)index * profile_count], 0, profile_count * sizeof apply->drifts[0]);
}

static void nonfinite_note(const struct run *run, enum dtype dtype, const uint8_t *source, struct run_result *result)
{
	uint64_t count = (uint64_t)run->count * run->repeat, index;

	result->nonfinite = nonfinite_count(dtype, source, count);
	if (result->nonfinite == 0)
		return;
	index = nonfinite_find(dtype, source, count);
	(void)convert_elements(dtype, source + index * dtype_bytes(dtype), DTYPE_F64, &result->bad_value, 1);
	result->bad_element = run->first + index / run->count * run->stride + index % run->count;
}

static void run_update(struct apply *apply, uint32_t index, struct stretch *stretch)
{
	const struct run *run = &apply->plan->runs[index];
	uint32_t profile_count = apply->plan->geometry->profile_count;
	struct run_result *result = &apply->runs[index];
	const uint8_t *source = stretch->source;
	struct sums sums;

	memset(&sums, 0, offsetof(struct sums, drift) + profile_count * sizeof sums.drift[0]);
	sums.counted = false;
	for (uint32_t i = 0; i < run->repeat; i++, stretch_advance(stretch, run))
		stretch_apply(apply, stretch, &sums);
	result->nonfinite = 0;
	result->is_infinite = false;
	result->value_squares = sums.counted ? kernel_lanes_sum(&sums.value_squares) : SQUARES_UNKNOWN;
	for (uint32_t p = 0; p < profile_count; p++)
		apply->drifts[(size_t)index * profile_count + p] = kernel_lanes_sum(&sums.drift[p]);
	if (dtype_is_float(stretch->dtype) &&
	    (sums.counted ? !isfinite(result->value_squares) : reads_values(apply, stretch)))
		nonfinite_note(run, stretch->dtype, source, result);
}

/* Whether a run that has met NaN or infinity is of a buffer that began infinite: in the old slot, or else in this snapshot. */
static bool run_began_infinite(const struct apply *apply, uint32_t index, struct stretch stretch)
{
	const struct run *run = &apply->plan->runs[index];
	const uint32_t profile_count = apply->plan->geometry->profile_count;
	const struct placement *old = NULL;
	bool has_met = apply->runs[index].nonfinite > 0;
	struct nonfinite found = {0};

	if (!apply->plan->geometry->manifest->tensors[run->tensor].is_buffer)
		return false;
	for (uint32_t p = 0; p < profile_count; p++) {
		has_met |= !isfinite(apply->drifts[(size_t)index * profile_count + p]);
		if (!old && continues(apply, &stretch.sources[p]))
			old = &stretch.sources[p];
	}
	for (uint32_t i = 0; has_met && i < run->repeat; i++, stretch_advance(&stretch, run))
		nonfinite_add(&found, old ? old->dtype : stretch.dtype,
		              old ? shadow_at(apply, old, stretch.first) : stretch.source, stretch.count);
	return found.infinite_count > 0 && found.nan_count == 0;
}

/* Gives the profiles that would average a run the snapshot's values instead. */
static void run_copy(struct apply *apply, uint32_t index, struct stretch stretch)
{
	const struct run *run = &apply->plan->runs[index];
	const uint32_t profile_count = apply->plan->geometry->profile_count;

	for (uint32_t i = 0; i < run->repeat; i++, stretch_advance(&stretch, run)) {
		for (uint32_t p = 0; p < profile_count; p++) {
			const struct placement *at = &stretch.placements[p], *from = &stretch.sources[p];

			if (at->entry == ENTRY_DROP)
				continue;
			if (at->entry != ENTRY_AVERAGE)
				carry(apply, at, from, takes_value(apply, at->entry, p), &stretch);
			else if (continues(apply, from) && !takes_value(apply, ENTRY_COPY, p))
				keep(apply, at, from, &stretch);
			else
				(void)convert_elements(stretch.dtype, stretch.source, at->dtype,
				                       apply->target + at->offset + stretch.first * dtype_bytes(at->dtype),
				                       stretch.count);
		}
	}
	apply->runs[index] = (struct run_result){ .value_squares = SQUARES_UNKNOWN, .is_infinite = true };
	memset(&apply->drifts[(size_t)index * profile_count], 0, profile_count * sizeof apply->drifts[0]);
}

/* Whether a profile would end with the run's values if it had them already. */
static bool may_rest(const struct apply *apply, const struct stretch *stretch, uint32_t profile)
{
	const struct placement *at = &stretch->placements[profile], *from = &stretch->sources[profile];

	if (at->entry == ENTRY_DROP)
		return true;
	if (!continues(apply, from) || from->dtype != at->dtype || apply->plan->geometry->corrections[profile].is_made)
		return false;
	return at->entry == ENTRY_COPY ||
	       (at->entry == ENTRY_AVERAGE && action_of(apply, at, from, profile).action != ACTION_ZERO);
}

/* Does the update of a run that rests, whose other results stay. False: it must be averaged. */
static bool run_rest(struct apply *apply, uint32_t index, struct stretch stretch)
{
	const struct run *run = &apply->plan->runs[index];
	const uint32_t profile_count = apply->plan->geometry->profile_count;
	struct resting_run *resting = &apply->resting.runs[index];

	if (!resting->is_frozen || !(resting->slots & apply->resting.old))
		return false;
	for (uint32_t p = 0; p < profile_count; p++)
		if (!may_rest(apply, &stretch, p))
			return false;
	if (!(resting->slots & apply->resting.target))
		for (uint32_t i = 0; i < run->repeat; i++, stretch_advance(&stretch, run))
			stretch_keep(apply, &stretch);
	resting->slots |= apply->resting.target;
	memset(&apply->drifts[(size_t)index * profile_count], 0, profile_count * sizeof apply->drifts[0]);
	return true;
}

/*
 * Undoes the rounding error of a profile that was blended with the values that it had. Returns whether the profile now has
 * the run's values.
 */
static bool profile_settle(const struct apply *apply, uint32_t index, struct stretch stretch, uint32_t profile)
{
	const struct run *run = &apply->plan->runs[index];
	const struct placement *at = &stretch.placements[profile], *from = &stretch.sources[profile];
	enum schedule_action action;

	if (!may_rest(apply, &stretch, profile))
		return false;
	action = at->entry == ENTRY_AVERAGE ? action_of(apply, at, from, profile).action : ACTION_COPY;
	if (action != ACTION_LERP || apply->drifts[(size_t)index * apply->plan->geometry->profile_count + profile] != 0)
		return action == ACTION_COPY;
	kernel_fence(); /* The blend's stores may bypass the cache, and must not come last. */
	for (uint32_t i = 0; i < run->repeat; i++, stretch_advance(&stretch, run))
		keep(apply, at, from, &stretch);
	return true;
}

static void run_settle(struct apply *apply, uint32_t index, const struct stretch *stretch)
{
	bool rests = apply->runs[index].nonfinite == 0;

	for (uint32_t p = 0; p < apply->plan->geometry->profile_count; p++)
		rests &= profile_settle(apply, index, *stretch, p);
	apply->resting.runs[index].slots = rests ? apply->resting.target : 0;
}

static void run_apply(struct apply *apply, uint32_t index)
{
	const struct plan *plan = apply->plan;
	const struct geometry *geometry = plan->geometry;
	const struct run *run = &plan->runs[index];
	size_t row = (size_t)run->tensor * geometry->profile_count;
	const struct stretch first = {
		.placements = &geometry->placements[row],
		.sources = &apply->sources[row],
		.dtype = geometry->manifest->tensors[run->tensor].dtype,
		.element_bytes = dtype_bytes(geometry->manifest->tensors[run->tensor].dtype),
		.source = apply->stages[run->rank] + run->stage_offset,
		.first = run->first,
		.origin = geometry->origins[run->tensor],
		.count = run->count,
	};
	struct stretch stretch = first;

	if (apply->kept) {
		if (apply->kept[run->tensor]) {
			apply->resting.runs[index].slots = 0;
			run_keep(apply, index, &stretch);
		}
		return;
	}
	if (run_rest(apply, index, first))
		return;
	apply->resting.runs[index].slots = 0;
	if (!apply->infinite[run->tensor])
		run_update(apply, index, &stretch);
	if (apply->infinite[run->tensor] || run_began_infinite(apply, index, first))
		run_copy(apply, index, first);
	else if (apply->resting.runs[index].is_frozen)
		run_settle(apply, index, &first);
}

void apply_copy(struct apply *apply, const uint8_t *from, uint8_t *to, uint64_t bytes)
{
	apply->pass = PASS_COPY;
	apply->shadow = from;
	apply->target = to;
	apply->copy_bytes = bytes;
}

uint32_t apply_block_count(const struct apply *apply)
{
	switch (apply->pass) {
	case PASS_WEIGHTS:
		break;
	case PASS_DECAYS:
		return apply->decays.part_count;
	case PASS_COPY:
		return (uint32_t)((apply->copy_bytes + COPY_BLOCK_BYTES - 1) / COPY_BLOCK_BYTES);
	}
	return apply->plan->block_count;
}

static void copy_block(const struct apply *apply, uint32_t block)
{
	uint64_t offset = (uint64_t)block * COPY_BLOCK_BYTES, left = apply->copy_bytes - offset;

	memcpy(apply->target + offset, apply->shadow + offset, left < COPY_BLOCK_BYTES ? left : COPY_BLOCK_BYTES);
}

static void plan_block(struct apply *apply, uint32_t block)
{
	for (uint32_t i = apply->plan->blocks[block]; i < apply->plan->blocks[block + 1]; i++)
		run_apply(apply, i);
	kernel_fence();
}

void apply_block(struct apply *apply, uint32_t block)
{
	switch (apply->pass) {
	case PASS_WEIGHTS:
		plan_block(apply, block);
		break;
	case PASS_DECAYS:
		decays_part(&apply->decays, block);
		break;
	case PASS_COPY:
		copy_block(apply, block);
		break;
	}
}

void apply_results(struct apply *apply, struct tensor_result *results)
{
	const struct plan *plan = apply->plan;
	uint32_t profile_count = plan->geometry->profile_count;

	memset(results, 0, plan->geometry->manifest->tensor_count * sizeof *results);
	for (uint32_t t = 0; t < plan->geometry->manifest->tensor_count; t++)
		results[t].value_squares = SQUARES_UNKNOWN;
	for (uint32_t i = 0; i < plan->run_count; i++) {
		struct tensor_result *result = &results[plan->runs[i].tensor];

		if (result->nonfinite == 0 && apply->runs[i].nonfinite > 0) {
			result->bad_element = apply->runs[i].bad_element;
			result->bad_value = apply->runs[i].bad_value;
		}
		result->nonfinite += apply->runs[i].nonfinite;
		apply->infinite[plan->runs[i].tensor] |= apply->runs[i].is_infinite;
		if (result->value_squares == SQUARES_UNKNOWN)
			result->value_squares = apply->runs[i].value_squares;
		else
			result->value_squares += apply->runs[i].value_squares;
		for (uint32_t p = 0; p < profile_count; p++)
			result->drift_squares[p] += apply->drifts[(size_t)i * profile_count + p];
	}
}
