/*
 * See room_policy.h.
 */
#include "daemon/core/store/room_policy.h"

#include <stdlib.h>

static int file_compare(const void *a, const void *b)
{
	const struct room_file *left = a, *right = b;

	if (left->class != right->class)
		return left->class < right->class ? -1 : 1;
	return (left->version > right->version) - (left->version < right->version);
}

/* The fate of the next file while the reserve is not free. is_needed: the write cannot begin without its room. */
static enum room_fate fate_of(enum room_class class, bool is_written, bool is_needed)
{
	switch (class) {
	case ROOM_SPARE_VERSION:
	case ROOM_SPARE_CHECKPOINT:
		return ROOM_GOES_BEFORE;
	case ROOM_LISTED_BEST:
		return is_written && !is_needed ? ROOM_GOES_AFTER : ROOM_GOES_BEFORE;
	case ROOM_OUTDATED_BEST:
		return is_written && is_needed ? ROOM_GOES_BEFORE : ROOM_STAYS;
	case ROOM_REPLACED_CHECKPOINT:
		return is_written ? ROOM_GOES_AFTER : ROOM_STAYS;
	case ROOM_REPLACED_BEST:
	case ROOM_RESULT:
		break;
	}
	return ROOM_STAYS;
}

bool room_decide(const struct room_write *write, struct room_file *files, size_t count)
{
	uint64_t free_bytes = write->free_bytes, available_bytes = free_bytes, needed_bytes, wanted_bytes;
	const uint64_t left_bytes =
		write->is_asked_best && write->bytes < write->reserve_bytes ? write->bytes : write->reserve_bytes;
	bool only_has_to_fit = write->only_has_to_fit, is_written;

	qsort(files, count, sizeof *files, file_compare);
	for (const struct room_file *at = files; at < files + count; at++) {
		available_bytes += at->class <= ROOM_OUTDATED_BEST ? at->bytes : 0;
		only_has_to_fit |= at->class >= ROOM_OUTDATED_BEST && at->class != ROOM_RESULT;
	}
	needed_bytes = write->bytes + (only_has_to_fit ? 0 : left_bytes);
	is_written = !write->has_yielded && available_bytes >= needed_bytes;
	/* The script needs its reserve even if the write is refused. */
	wanted_bytes = write->reserve_bytes + (is_written ? write->bytes : 0);
	for (struct room_file *at = files; at < files + count; at++) {
		const bool is_needed = free_bytes < needed_bytes;

		at->fate = free_bytes < wanted_bytes ? fate_of(at->class, is_written, is_needed) : ROOM_STAYS;
		free_bytes += at->fate == ROOM_STAYS ? 0 : at->bytes;
	}
	return is_written;
}
