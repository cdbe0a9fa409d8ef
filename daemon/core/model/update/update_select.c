/*
 * Which snapshots make the next update: of several ranks those of one step, and all of them or none. See update.h.
 */
#include "daemon/core/model/update/update.h"

#include <inttypes.h>
#include <string.h>

#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/ranks/seal.h"
#include "proto/wire/frozen.h"

void update_note_refusal(struct model *model, uint64_t step)
{
	model->facts.refused = model_refused_count(model);
	facts_miss(&model->facts, step);
	saved_state_change(model);
}

void update_settle(struct model *model, uint32_t rank, uint32_t stage, enum outcome outcome, uint64_t version,
                   uint64_t calls)
{
	enclosure_clear(&model->ranks[rank].enclosures[stage]);
	rank_settle(&model->segments.records[rank], stage, outcome, version, calls);
	segments_mirror_stage(model, rank, stage);
	model->ranks[rank].trainer.outcome = outcome;
	if (outcome_refuses(outcome))
		update_note_refusal(model, model->segments.records[rank].stages[stage].step);
}

/* Drops a snapshot as incomplete. The caller writes into the trainer's `refusal` why. */
static void drop(struct model *model, uint32_t rank, uint32_t stage, struct counters *counters)
{
	model->update.drops.count++;
	model->update.drops.rank = rank;
	model->update.drops.step = model->segments.records[rank].stages[stage].step;
	update_settle(model, rank, stage, OUTCOME_INCOMPLETE, 0, 0);
	counters->pushes_incomplete++;
}

static void drop_incomplete(struct model *model, const struct rank_next *next, struct counters *counters)
{
	uint32_t stage = next->stages[next->rank];
	uint64_t step = model->segments.records[next->rank].stages[stage].step;

	reason_set(&model->ranks[next->rank].trainer.refusal, STATUS_EREFUSED,
	           "step %" PRIu64 " of rank %" PRIu32 " was dropped: another rank has advanced to step %" PRIu64 " "
	           "without it; update the EMA at the same steps on every rank",
	           step, next->rank, next->step);
	drop(model, next->rank, stage, counters);
}

static void coalesce(struct model *model, uint32_t rank, uint32_t stage, struct counters *counters)
{
	update_settle(model, rank, stage, OUTCOME_COALESCED, 0, 0);
	counters->pushes_coalesced++;
	model->update.coalesced_count += rank == 0;
}

/* Whether all other ranks have come to a step, or beyond it. */
static bool is_reached(const struct model *model, uint32_t rank, uint64_t step)
{
	for (uint32_t r = 0; r < model->world; r++)
		if (r != rank && !rank_has_reached(&model->segments.records[r], step))
			return false;
	return true;
}

/*
 * A single rank's oldest snapshot gives way. Several ranks must keep the same steps, however far apart they are: each keeps its
 * oldest snapshot until the other ranks have reached that step, and its newest one gives way.
 */
int32_t update_make_room(struct model *model, uint32_t rank, struct counters *counters)
{
	const struct rank_record *record = &model->segments.records[rank];
	uint32_t count = model->ranks[rank].stages.count, ready_count = 0;
	bool is_alone = model->world == 1;
	int32_t chosen = -1;

	for (uint32_t i = 0; i < count; i++) {
		if (stage_state(&record->stages[i]) != STAGE_READY || model->ranks[rank].enclosures[i].seeds)
			continue;
		ready_count++;
		if (chosen < 0 || (record->stages[i].step < record->stages[chosen].step) == is_alone)
			chosen = (int32_t)i;
	}
	if (chosen < 0 || (!is_alone && ready_count == 1 && count > 1 &&
	                   !is_reached(model, rank, record->stages[chosen].step)))
		return -1;
	coalesce(model, rank, (uint32_t)chosen, counters);
	return chosen;
}

/* Whether a pushed average waits: no snapshot can stand for it, nor it for a snapshot. */
static bool seed_waits(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++)
		for (uint32_t i = 0; i < model->stage_count; i++)
			if (model->ranks[r].enclosures[i].seeds && stage_state(&model->segments.records[r].stages[i]) == STAGE_READY)
				return true;
	return false;
}

bool update_lacks(const struct model *model, uint32_t rank, uint32_t stage, const struct geometry *geometry)
{
	uint8_t *segment = model->ranks[rank].stages.memory.base;

	return segment && frozen_note_lacks(frozen_note_of(segment, stage), model->segments.records[rank].stages[stage].step,
	                                    geometry->dropped);
}

/* Why the ranks' snapshots of a step make no average, or NULL. */
static const char *contradiction_find(const struct model *model, const struct rank_next *next)
{
	const struct enclosure *first = &model->ranks[0].enclosures[next->stages[0]];

	for (uint32_t r = 1; r < model->world; r++) {
		const struct enclosure *other = &model->ranks[r].enclosures[next->stages[r]];

		if (first->seeds != other->seeds || strcmp(first->profile, other->profile) != 0)
			return "the ranks did not all load the same EMA at this step: load the EMA's state on every "
			       "rank";
		if (first->weight != other->weight)
			return "the ranks passed different values of weight=, which must be the same on all ranks";
	}
	for (uint32_t r = 0; r < model->world; r++)
		if (update_lacks(model, r, next->stages[r], model->geometry))
			return "the profiles changed while the weights were being sent; the next update makes up for it";
	if (first->seeds && geometry_profile(model->geometry, first->profile) < 0)
		return
		        "the EMA was removed while your weights were being loaded into it";
	return NULL;
}

static bool drop_contradiction(struct model *model, const struct rank_next *next, struct counters *counters)
{
	const char *why = contradiction_find(model, next);

	for (uint32_t r = 0; why && r < model->world; r++) {
		reason_set(&model->ranks[r].trainer.refusal, STATUS_EREFUSED, "step %" PRIu64 " was dropped: %s", next->step,
		           why);
		drop(model, r, next->stages[r], counters);
	}
	return why != NULL;
}

bool update_select(struct model *model, struct rank_next *next, struct counters *counters)
{
	for (;;) {
		rank_select(model->segments.records, model->world, model->stage_count, model->facts.coalesces, next);
		if (next->choice == RANK_COALESCE && seed_waits(model))
			next->choice = RANK_APPLY;
		switch (next->choice) {
		case RANK_NOTHING:
			return false;
		case RANK_APPLY:
			if (drop_contradiction(model, next, counters))
				break;
			return true;
		case RANK_DROP:
			/* The step gave way to a newer one at another rank, or counts as if it had. */
			if (model->facts.coalesces && !model->ranks[next->rank].enclosures[next->stages[next->rank]].seeds)
				coalesce(model, next->rank, next->stages[next->rank], counters);
			else
				drop_incomplete(model, next, counters);
			break;
		case RANK_COALESCE:
			for (uint32_t r = 0; r < model->world; r++)
				coalesce(model, r, next->stages[r], counters);
			break;
		}
	}
}

static void drop_ready(struct model *model, uint32_t rank, uint32_t stage, const char *why, struct counters *counters)
{
	reason_set(&model->ranks[rank].trainer.refusal, STATUS_EREFUSED, "step %" PRIu64 " was dropped: %s",
	           model->segments.records[rank].stages[stage].step, why);
	drop(model, rank, stage, counters);
}

void update_drop_ready(struct model *model, uint32_t rank, const char *why, struct counters *counters)
{
	for (uint32_t i = 0; i < model->stage_count; i++)
		if (stage_state(&model->segments.records[rank].stages[i]) == STAGE_READY)
			drop_ready(model, rank, i, why, counters);
}

/* Whether a rank has got past the step without pushing it or any later one. */
static bool is_lost(const struct model *model, uint64_t step)
{
	for (uint32_t r = 0; r < model->world; r++) {
		const struct rank_record *record = &model->segments.records[r];
		const struct trainer *trainer = &model->ranks[r].trainer;

		if (rank_is_held(record) && trainer->lost_epoch == record->epoch && trainer->lost_step >= step &&
		    !rank_has_reached(record, step))
			return true;
	}
	return false;
}

bool update_drop_lost(struct model *model, uint32_t rank, struct counters *counters)
{
	bool has_dropped = false;

	for (uint32_t i = 0; i < model->stage_count; i++) {
		const struct stage_record *stage = &model->segments.records[rank].stages[i];

		if (stage_state(stage) != STAGE_READY || model->ranks[rank].enclosures[i].seeds || !is_lost(model, stage->step))
			continue;
		drop_ready(model, rank, i, "another rank has lost or skipped that update", counters);
		has_dropped = true;
	}
	return has_dropped;
}

void update_drop_incomplete(struct model *model, uint32_t rank, const char *why, struct counters *counters)
{
	for (uint32_t i = 0; i < model->stage_count; i++) {
		const struct stage_record *stage = &model->segments.records[rank].stages[i];

		if (stage_state(stage) == STAGE_READY &&
		    !rank_step_is_whole(model->segments.records, model->world, model->stage_count, stage->step))
			drop_ready(model, rank, i, why, counters);
	}
}

void update_refuse_step(struct model *model, uint64_t step, enum outcome outcome, const struct reason *reason)
{
	for (uint32_t r = 0; r < model->world; r++) {
		const struct rank_record *record = &model->segments.records[r];

		for (uint32_t i = 0; i < model->stage_count; i++) {
			if (stage_state(&record->stages[i]) != STAGE_READY || record->stages[i].step != step)
				continue;
			model->ranks[r].trainer.refusal = *reason;
			update_settle(model, r, i, outcome, 0, 0);
		}
	}
}

int32_t update_awaited_rank(const struct model *model, uint32_t rank, uint64_t *ret_step)
{
	const struct rank_record *record = &model->segments.records[rank];
	int32_t oldest = rank_oldest_ready(record, model->stage_count);

	if (oldest < 0)
		return -1;
	*ret_step = record->stages[oldest].step;
	for (uint32_t r = 0; r < model->world; r++)
		if (r != rank && !rank_has_reached(&model->segments.records[r], *ret_step))
			return (int32_t)r;
	return -1;
}

void update_give_up(struct model *model, uint32_t rank, uint32_t awaited, struct counters *counters)
{
	const struct rank_record *record = &model->segments.records[rank];
	int32_t oldest = rank_oldest_ready(record, model->stage_count);

	reason_set(&model->ranks[rank].trainer.refusal, STATUS_EREFUSED,
	           "step %" PRIu64 " was dropped: rank %" PRIu32 " %s", record->stages[oldest].step, awaited,
	           trainer_has_left(&model->ranks[awaited].trainer) ? "exited without sending its weights for that step"
	                                                            : "did not send its weights for that step in time");
	drop(model, rank, (uint32_t)oldest, counters);
}
