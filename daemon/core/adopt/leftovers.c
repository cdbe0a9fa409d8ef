/*
 * Finds and checks segments. See leftovers.h.
 */
#include "daemon/core/adopt/leftovers.h"

#include <inttypes.h>

int leftovers_hole(const struct memory *segment, struct reason *reason)
{
	return reason_set(reason, STATUS_ECORRUPT, "of the %" PRIu64 " bytes of segment %016" PRIx64 " only %" PRIu64
	                  " are there", segment->bytes, segment->segment, segment->bytes - segment->hole_bytes);
}

int leftovers_check(const struct memory *segment, enum segment_kind kind, struct reason *reason)
{
	if (segment_identity_kind(segment->segment) != kind)
		return reason_set(reason, STATUS_ECORRUPT, "segment %016" PRIx64 " is of another kind than its name says",
		                  segment->segment);
	if (segment->bytes < LAYOUT_PAGE_BYTES || segment->bytes % LAYOUT_PAGE_BYTES != 0)
		return reason_set(reason, STATUS_ECORRUPT, "segment %016" PRIx64 " has %" PRIu64
		                  " bytes, and whole pages of %d are needed", segment->segment, segment->bytes,
		                  LAYOUT_PAGE_BYTES);
	if (leftovers_header(segment)->layout_version != 0 && leftovers_header(segment)->segment != segment->segment)
		return reason_set(reason, STATUS_ECORRUPT, "segment %016" PRIx64 " holds what was segment %016" PRIx64,
		                  segment->segment, leftovers_header(segment)->segment);
	/* In slots and stages ranks.c and from_memory.c deal with holes. */
	if (kind == SEGMENT_HEAD && segment->hole_bytes > 0)
		return leftovers_hole(segment, reason);
	return segment_header_check(leftovers_header(segment), kind, segment->bytes, reason);
}

const struct memory *leftovers_find(const struct leftovers *leftovers, uint64_t segment, enum segment_kind kind,
                                    struct reason *reason)
{
	for (uint32_t i = 0; i < leftovers->count; i++) {
		const struct memory *at = &leftovers->segments[i];

		if (!at->base || at->segment != segment)
			continue;
		return leftovers_check(at, kind, reason) == 0 ? at : NULL;
	}
	reason_set(reason, STATUS_ECORRUPT, "its segment %016" PRIx64 " is not there", segment);
	return NULL;
}

struct memory leftovers_take(const struct memory *segment)
{
	struct memory *at = (struct memory *)(uintptr_t)segment, taken = *at;

	*at = (struct memory){ .fd = -1, .fd_read_only = -1 };
	return taken;
}
