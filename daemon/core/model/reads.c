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

enum {
	SAMPLE_COUNT = 256, /* in all, but each tensor gives at least one */
	WITNESS_COUNT = 32, /* about */
};

static void sums_add(uint32_t sums[READ_SUM_COUNT], enum dtype dtype, const uint8_t *element)
{
	static const enum dtype saved_as[READ_SUM_COUNT] = {DTYPE_F32, DTYPE_F16, DTYPE_BF16};
	float value;

	(void)convert_elements(dtype, element, DTYPE_F32, &value, 1);
	for (size_t i = 0; i < READ_SUM_COUNT; i++) {
		uint32_t saved, bits;

		(void)convert_elements(DTYPE_F32, &value, saved_as[i], &saved, 1);
		(void)convert_elements(saved_as[i], &saved, DTYPE_F32, &bits, 1);
		sums[i] = (sums[i] ^ sums[i] >> 15 ^ bits) * UINT32_C(0x9e3779b1);
	}
}

/* Leaves out buffers, which a script may save from elsewhere, and the tensor of steps, which is not saved. */
static bool is_sampled(const struct geometry *geometry, uint32_t tensor, uint32_t profile)
{
	const struct placement *at = &geometry->placements[(size_t)tensor * geometry->profile_count + profile];
	const struct tensor *described = &geometry->manifest->tensors[tensor];

	return (at->entry == ENTRY_AVERAGE || at->entry == ENTRY_COPY) && dtype_is_float(at->dtype) &&
	       !described->is_buffer && described->element_count > 0 && strcmp(described->name, SEEN_STEPS) != 0;
}

bool reads_is_witness(const struct geometry *geometry, uint32_t tensor, uint32_t profile)
{
	return tensor % (geometry->manifest->tensor_count / WITNESS_COUNT | 1) == 0 &&
	       is_sampled(geometry, tensor, profile);
}

/* False: the profile has no values that training changes. */
static bool version_sample(const struct model *model, uint32_t slot, uint32_t profile, struct read_version *ret_version)
{
	const struct geometry *geometry = model_slot_geometry(model, slot);
	const struct manifest *manifest = geometry->manifest;
	const uint64_t most = SAMPLE_COUNT / manifest->tensor_count + 1;
	const uint8_t *base = model_slot_memory(model, slot)->base;
	bool has_any = false;

	*ret_version = (struct read_version){.step = model->versions.slots[slot]->step};
	for (uint32_t t = 0; t < manifest->tensor_count; t++) {
		const struct placement *at = &geometry->placements[(size_t)t * geometry->profile_count + profile];
		const uint64_t all = manifest->tensors[t].element_count, count = all < most ? all : most;

		if (!is_sampled(geometry, t, profile))
			continue;
		for (uint64_t i = 0; i < count; i++)
			sums_add(ret_version->sums, at->dtype,
				 base + at->offset + all / count * i * dtype_bytes(at->dtype));
		if (reads_is_witness(geometry, t, profile))
			sums_add(ret_version->first_sums, at->dtype, base + at->offset);
		has_any = true;
	}
	return has_any;
}

/*
 * A script that reads the EMA at every step usually saves it after a validation, so those reads and the
 * seeds get half the room.
 */
static void room_make(struct read_record *record, const struct scores *scores)
{
	size_t i = 0;

	while (i < READ_COUNT_MAX / 2 &&
	       (record->versions[i].origin != READ_COMPUTED || scores_have(scores, record->versions[i].step)))
		i++;
	i %= READ_COUNT_MAX / 2;
	memmove(&record->versions[i], &record->versions[i + 1], (--record->count - i) * sizeof *record->versions);
}

/* False: the record has that read already. A seed that is read back does not count as computed here. */
static bool record_add(struct read_record *record, const struct scores *scores, const struct read_version *version)
{
	for (const struct read_version *at = record->versions; at < record->versions + record->count; at++)
		if (memcmp(at, version, sizeof *version) == 0 ||
		    (version->origin == READ_COMPUTED && at->origin != READ_COMPUTED && at->step == version->step &&
		     at->sums[0] == version->sums[0]))
			return false;
	if (record->count == READ_COUNT_MAX)
		room_make(record, scores);
	record->versions[record->count++] = *version;
	return true;
}

void reads_note(struct model *model, uint32_t slot, uint32_t profile)
{
	struct reads *reads = &model->reads;
	const struct slot_header *header = model->versions.slots[slot];
	const uint32_t noted = reads->last_version == header->version ? reads->last_profiles : 0;
	struct read_version version;

	/* A seed that is being checked must not become its own proof. */
	if (noted & UINT32_C(1) << profile || reads->doubted_step != 0 ||
	    !version_sample(model, slot, profile, &version))
		return;
	version.weights = seen_short_sum_at(model->segments.seen, header->step);
	reads->last_version = header->version;
	reads->last_profiles = noted | UINT32_C(1) << profile;
	if (record_add(&reads->record, model->facts.scores, &version))
		reads->is_unwritten = true;
}

void reads_merge(struct model *model, struct read_record *stored)
{
	struct read_record *own = &model->reads.record;

	if (stored->run_id != model->facts.average_id)
		return;
	for (uint64_t i = 0; i < own->count; i++)
		(void)record_add(stored, model->facts.scores, &own->versions[i]);
	*own = *stored;
}

static void slot_note(struct model *model, int32_t slot)
{
	for (uint32_t p = 0; slot >= 0 && p < model_slot_geometry(model, (uint32_t)slot)->profile_count; p++)
		reads_note(model, (uint32_t)slot, p);
}

void reads_expect_seeds(struct model *model, uint64_t step)
{
	struct reads *reads = &model->reads;

	if (step == 0 || scores_are_empty(model->facts.scores))
		return;
	/* What is in memory needs no record, which may be lost, or which an earlier release has not kept. */
	slot_note(model, model_slot_of(model, step));
	slot_note(model, model->versions.current);
	reads->doubted_before = facts_unproven_at(&model->facts, step);
	reads->doubted_step = scores_have(model->facts.scores, step) ? step : step - 1;
	reads->seeded_profile = -1;
}

static bool has_sum(const struct read_record *record, uint32_t sum)
{
	for (uint64_t i = 0; i < READ_SUM_COUNT * record->count; i++)
		if (record->versions[i / READ_SUM_COUNT].sums[i % READ_SUM_COUNT] == sum &&
		    record->versions[i / READ_SUM_COUNT].origin != READ_DOUBTED)
			return true;
	return false;
}

/*
 * The first profile decides, because a trainer may take those that its state lacks from this host. Only the last push
 * of a seed that is refined has its values.
 */
static void seed_check(struct model *model)
{
	struct reads *reads = &model->reads;
	const int32_t profile = geometry_profile(model->geometry, model->update.enclosure.profile);
	struct read_version seed;

	if (profile < 0 || !version_sample(model, (uint32_t)model->versions.writing, (uint32_t)profile, &seed))
		return;
	if (reads->doubted_step != 0) {
		if (reads->seeded_profile >= 0 && reads->seeded_profile != profile)
			return;
		reads->seeded_profile = profile;
		if (has_sum(&reads->record, seed.sums[0]))
			reads->doubted_step = 0;
		facts_doubt_past(&model->facts, reads->doubted_step != 0 ? reads->doubted_step : reads->doubted_before);
		saved_state_note(model);
	}
	/* The job may load these values again, and they may have been read in another sharding. */
	seed.origin = reads->doubted_step != 0 ? READ_DOUBTED : READ_SEEDED;
	reads->is_unwritten |= record_add(&reads->record, model->facts.scores, &seed);
}

bool reads_have_seed(const struct reads *reads)
{
	for (uint64_t i = 0; i < reads->record.count; i++)
		if (reads->record.versions[i].origin != READ_COMPUTED && reads->record.versions[i].step > 0)
			return true;
	return false;
}

void reads_follow(struct model *model)
{
	const struct slot_header *before = versions_newest(&model->versions);
	const uint64_t step = model->versions.slots[model->versions.writing]->step;
	const uint64_t end = before && before->step < step ? before->step + 1 : step;
	struct read_record *record = &model->reads.record;
	uint64_t count = 0;

	if (model->update.enclosure.seeds) {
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
