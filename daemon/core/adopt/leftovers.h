/*
 * The segments that an earlier daemon has left behind. Each is looked for by its identity, believed only when its header
 * says the same, and taken out of the leftovers by the model that it belongs to.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/host.h"
#include "proto/wire/layout.h"
#include "proto/wire/status.h"

/* base is NULL where a model has taken a segment. */
struct leftovers {
	struct memory *segments; /* owned */
	uint32_t count;
};

static inline const struct segment_header *leftovers_header(const struct memory *segment)
{
	return (const void *)segment->base;
}

/*
 * Whether a segment is what its identity says. The identity is that of its name, to which nobody but the daemon can
 * write; a trainer may have written anything into the header of its stages.
 */
int leftovers_check(const struct memory *segment, enum segment_kind kind, struct reason *reason);

/* Says that a segment lacks memory that it must have had. Returns STATUS_ECORRUPT. */
int leftovers_hole(const struct memory *segment, struct reason *reason);

/* The segment of that identity and kind, or NULL with a sentence. */
const struct memory *leftovers_find(const struct leftovers *leftovers, uint64_t segment, enum segment_kind kind,
                                    struct reason *reason);

/* Takes a segment out of the leftovers. */
struct memory leftovers_take(const struct memory *segment);
