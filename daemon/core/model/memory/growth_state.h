/*
 * How far a model has grown, and whether it gets more: see growth.h.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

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
	uint64_t spare_due_ms; /* when a slot that is not needed is given back; 0: all are needed */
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

/* The model has other slots, or does not write to its slots any more. */
void growth_slots_forget(struct slot_growth *growth);

/* growth_waits: a trainer has found no free stage for its push. growth_pushed: the push has come, perhaps after such a wait. */
void growth_waits(struct stage_growth *growth);
void growth_pushed(struct stage_growth *growth);

/* growth_stages_have: the rank has so many bytes of further stages. growth_stages_forget: it has no stages any more. */
void growth_stages_have(struct stage_growth *growth, uint64_t more_bytes);
void growth_stages_forget(struct stage_growth *growth);
