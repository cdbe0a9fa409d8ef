/*
 * See reads.h.
 */
#include "daemon/core/model/reads.h"

#include <string.h>

#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/model/update/seen.h"
#include "proto/tensor/convert.h"

enum { SAMPLE_COUNT = 256 }; /* in all, but each tensor gives at least one */

static void sums_add(uint32_t sums[3], enum dtype dtype, const uint8_t *element)
{
	static const enum dtype saved_as[] = {DTYPE_F32, DTYPE_F16, DTYPE_BF16};
	float value;

	(void)convert_elements(dtype, element, DTYPE_F32, &value, 1);
	for (size_t i = 0; i < 3; i++) {
		uint32_t saved, bits;

		(void)convert_elements(DTYPE_F32, &value, saved_as[i], &saved, 1);
		(void)convert_elements(saved_as[i], &saved, DTYPE_F32, &bits, 1);
		sums[i] = (sums[i] ^ sums[i] >> 15 ^ bits) * UINT32_C(0x9e3779b1);
	}
}

/* Leaves out buffers, which a script may save from elsewhere. False: the profile has no values that training changes.
 */
static bool sums_make(const struct model *model, uint32_t slot, uint32_t profile, uint32_t ret_sums[3])
{
	const struct geometry *geometry = model_slot_geometry(model, slot);
	const struct manifest *manifest = geometry->manifest;
	const uint64_t most = SAMPLE_COUNT / manifest->tensor_count + 1;
	const uint8_t *base = model_slot_memory(model, slot)->base;
	const int64_t steps = manifest_find(manifest, SEEN_STEPS); /* is not saved */
	bool has_any = false;

	for (uint32_t t = 0; t < manifest->tensor_count; t++) {
		const struct placement *at = &geometry->placements[(size_t)t * geometry->profile_count + profile];
		const uint64_t all = manifest->tensors[t].element_count, count = all < most ? all : most;

		if ((at->entry != ENTRY_AVERAGE && at->entry != ENTRY_COPY) || !dtype_is_float(at->dtype) ||
		    manifest->tensors[t].is_buffer || t == steps)
			continue;
		for (uint64_t i = 0; i < count; i++)
			sums_add(ret_sums, at->dtype, base + at->offset + all / count * i * dtype_bytes(at->dtype));
		has_any |= count > 0;
	}
	return has_any;
}

static bool is_scored(const struct model *model, uint64_t step)
{
	struct score at;

	for (size_t i = 0; scores_read(model->facts.scores, i, &at); i++)
		if (at.step == step)
			return true;
	return false;
}

/* A script that reads the EMA at every step usually saves it after a validation, which a crash could lose. */
static void room_make(struct model *model)
{
	struct read_record *record = &model->reads.record;
	struct read_version *at = record->versions, *const last = at + --record->count;

	while (at < last && at->step > model->checkpoint.step && is_scored(model, at->step))
		at++;
	if (record->since <= at->step)
		record->since = at->step + 1;
	memmove(at, at + 1, (size_t)(last - at) * sizeof *at);
}

void reads_note(struct model *model, uint32_t slot, uint32_t profile)
{
	struct reads *reads = &model->reads;
	struct read_record *record = &reads->record;
	const struct slot_header *header = model->versions.slots[slot];
	const uint32_t noted = reads->last_version == header->version ? reads->last_profiles : 0;
	struct read_version version = {.step = header->step};

	/* A seed that is being checked must not become its own proof. */
	if (noted & UINT32_C(1) << profile || reads->doubted_step != 0 ||
	    !sums_make(model, slot, profile, version.sums))
		return;
	version.weights = seen_short_sum_at(model->segments.seen, header->step);
	reads->last_version = header->version;
	reads->last_profiles = noted | UINT32_C(1) << profile;
	reads->is_unwritten = true;
	if (record->count == 0)
		record->since = versions_newest(&model->versions)->step + 1;
	if (record->count == READ_COUNT_MAX)
		room_make(model);
	record->versions[record->count++] = version;
}

void reads_forget_values(struct reads *reads)
{
	for (uint64_t i = 0; i < reads->record.count; i++)
		reads->record.versions[i] = (struct read_version){.step = reads->record.versions[i].step};
	reads->is_unwritten = true;
	reads->doubted_step = 0;
}

static bool was_read_in_other_shards(const struct read_record *record, uint64_t step)
{
	for (const struct read_version *at = record->versions; at < record->versions + record->count; at++)
		if (at->step == step && (at->sums[0] | at->sums[1] | at->sums[2]) == 0)
			return true;
	return false;
}

void reads_expect_seeds(struct model *model, uint64_t step)
{
	struct reads *reads = &model->reads;
	const bool is_covered = reads->record.count > 0 && reads->record.since <= step;

	if (step == 0 || scores_are_empty(model->facts.scores) || was_read_in_other_shards(&reads->record, step) ||
	    (step <= versions_newest(&model->versions)->step && !is_covered))
		return;
	reads->doubted_before = model->facts.unproven_step;
	reads->doubted_step = is_scored(model, step) ? step : step - 1;
}

static bool has_sum(const struct read_record *record, uint32_t sum)
{
	for (uint64_t i = 0; i < 3 * record->count; i++)
		if (record->versions[i / 3].sums[i % 3] == sum)
			return true;
	return false;
}

/* One profile is proof enough, and only the last push of a seed that is refined has its values. */
static void seed_check(struct model *model)
{
	struct reads *reads = &model->reads;
	const int32_t profile = geometry_profile(model->geometry, model->update.enclosure.profile);
	uint32_t sums[3] = {0};

	if (profile < 0 || !sums_make(model, (uint32_t)model->versions.writing, (uint32_t)profile, sums))
		return;
	if (has_sum(&reads->record, sums[0]))
		reads->doubted_step = 0;
	facts_doubt_past(&model->facts, reads->doubted_step != 0 ? reads->doubted_step : reads->doubted_before);
	saved_state_note(model);
}

void reads_follow(struct model *model)
{
	const struct slot_header *before = versions_newest(&model->versions);
	const uint64_t step = model->versions.slots[model->versions.writing]->step;
	const uint64_t end = before && before->step < step ? before->step + 1 : step;
	struct read_record *record = &model->reads.record;
	uint64_t count = 0;

	if (model->update.enclosure.seeds) {
		if (model->reads.doubted_step != 0)
			seed_check(model);
		return;
	}
	/* Later steps are abandoned only now, because a job that has loaded an earlier one may just evaluate it. */
	for (uint64_t i = 0; i < record->count; i++)
		if (record->versions[i].step < end)
			record->versions[count++] = record->versions[i];
	model->reads.is_unwritten |= count < record->count;
	model->reads.doubted_step = 0;
	record->count = count;
}

void reads_end_at(struct reads *reads, uint64_t step)
{
	for (struct read_version *at = reads->record.versions; at < reads->record.versions + reads->record.count;
	     at++) {
		if (at->step > step && at->weights != 0) {
			at->weights = 0;
			reads->is_unwritten = true;
		}
	}
}

bool reads_find_lost(const struct model *model, uint64_t sum, uint64_t *ret_step)
{
	const struct read_record *record = &model->reads.record;

	for (uint64_t i = record->count; i-- > 0;) {
		if (record->versions[i].step > model->facts.step &&
		    record->versions[i].weights == seen_short_sum(sum)) {
			*ret_step = record->versions[i].step;
			return true;
		}
	}
	return false;
}
