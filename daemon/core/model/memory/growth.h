/*
 * Growth: a model begins with two slots and one stage for each rank. It gets more of them, up to slots= and stages=,
 * when it needs them: where an update finds every slot leased, or a trainer every stage taken.
 *
 * A segment has its whole size from the start, so that nobody has to map it again, and holes (segments.h), which take
 * no memory and count in no limit. Memory for them is admitted like a new model. If that is refused, the update waits
 * for a reader, and the trainer for an update, as they do when slots= and stages= are reached.
 *
 * The third slot is made before the first checkpoint begins, and so stays as long as checkpoints keep coming. A slot
 * that nothing has needed for half an hour becomes a hole again. A stage stays until its trainer has gone, because the
 * trainer may write there at any time.
 *
 * Unless slots= is set, a model has three such base slots, and takes extra ones while several readers hold versions.
 * These come out of spare memory alone (limits_have_spare), evict no model, and are freed after a minute or as soon as
 * another order needs the memory. Each gets its segment only then, so it costs no address space or descriptors before.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/limits.h"

struct model;

enum {
	GROWTH_BASE_SLOT_COUNT = 3,
	GROWTH_SPARE_MS = 30 * 60 * 1000,
	GROWTH_EXTRA_MS = 60 * 1000,
};

/* Whether a model wants one more slot, or a rank one more stage, and what has come of that. */
enum growth {
	GROWTH_NONE,
	GROWTH_WANTED,
	GROWTH_ORDERED,
	GROWTH_REFUSED, /* not asked for again until the model has done without it once */
};

struct slot_growth {
	enum growth wish;      /* for another slot */
	bool told;             /* the log has said why it is refused */
	/* By the number of slots that have memory: when one of them is given back; 0: so many are needed. */
	uint64_t spare_due_ms[SLOT_COUNT_MAX + 1];
};

/* Whether a rank gets more stages. */
struct stage_growth {
	enum growth wish;
	bool told;
	uint32_t wait_count; /* pushes in a row that had to wait for a stage */
	bool has_waited;     /* the push that comes next has had to wait */
	uint64_t more_bytes; /* of the rank's stages beyond those that are always kept for it */
};

/* growth_slot_want: an update has found no free slot. growth_slot_found: an update has found one. */
void growth_slot_want(struct slot_growth *growth);
void growth_slot_found(struct slot_growth *growth);

/* Whether updates would wait while a version is written to disk, for want of a slot. Never without a trainer. */
bool growth_lacks_slot(const struct model *model);

/*
 * A version is about to be held for long. Wants the slot that updates will need meanwhile, and returns whether to wait
 * for it: it is better that the disk waits for memory than that the training does. The caller marks the model as
 * changed if the slot is GROWTH_WANTED.
 */
bool growth_slot_prepare(struct model *model);

/* The slot that the model gives back first; -1: it has none to give. */
int32_t growth_spare_slot(const struct model *model);

/* Whether a slot has been wanted, and is not there yet. */
bool growth_slot_is_coming(const struct slot_growth *growth);

/* The model has other slots, or does not write to its slots any more. */
void growth_slots_forget(struct slot_growth *growth);

/* growth_waits: a trainer has found no free stage for its push. growth_pushed: the push has come, perhaps after such a wait. */
void growth_waits(struct stage_growth *growth);
void growth_pushed(struct stage_growth *growth);

/* The rank has no stages any more. */
void growth_stages_forget(struct stage_growth *growth);
