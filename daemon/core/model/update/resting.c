/*
 * Compares the stages' notes and the slots' fences with those of the previous update. See resting.h.
 */
#include "daemon/core/model/update/resting.h"

#include "daemon/core/model/model.h"
#include "proto/wire/frozen.h"

/* Returns the slots that only updates have written since the previous one began, as bits. */
static uint32_t slots_check(struct resting *resting, const struct versions *versions)
{
	uint32_t untouched = 0;

	for (uint32_t i = 0; i < versions->slot_count; i++) {
		const struct slot_header *slot = versions->slots[i];
		const uint64_t segment = slot ? slot->segment.segment : 0, fence = slot ? slot->fence : 0;
		const uint64_t expected = resting->slots[i].fence + ((int32_t)i == versions->writing);

		if (slot && segment == resting->slots[i].segment && fence == expected)
			untouched |= 1U << i;
		resting->slots[i].segment = segment;
		resting->slots[i].fence = fence;
	}
	return untouched;
}

static const struct frozen_note *note_of(const struct model *model, uint32_t rank)
{
	return frozen_note_of(model->ranks[rank].stages.memory.base, model->update.next.stages[rank]);
}

void resting_begin(struct model *model)
{
	const struct plan *plan = model->update.plan;
	const struct versions *versions = &model->versions;
	struct resting *resting = &model->update.apply.resting;
	const bool was_used = resting->checksum != 0;
	uint32_t untouched = slots_check(resting, versions);
	uint64_t chain[2] = {0};

	for (uint32_t r = 0; r < model->world && !model->update.enclosure.seeds; r++) {
		const struct frozen_note *note = note_of(model, r);

		if (note->checksum == 0 || note->step != model->update.next.step)
			continue;
		chain[1] = note->checksum + r;
		chain[0] = layout_checksum(chain, sizeof(chain)) | 1;
	}
	if (chain[0] != resting->checksum)
		untouched = 0;
	resting->checksum = chain[0];
	resting->old = versions->current < 0 || model_newest_is_old(model) ? 0 : 1U << versions->current;
	resting->target = 1U << versions->writing;
	for (uint32_t i = 0; (was_used || resting->checksum != 0) && i < plan->run_count; i++) {
		const struct frozen_note *note = note_of(model, plan->runs[i].rank);

		resting->runs[i].slots &= untouched;
		resting->runs[i].is_frozen = resting->checksum != 0 && note->step == model->update.next.step &&
					     frozen_note_has(note, plan->runs[i].frozen_bit);
	}
}
