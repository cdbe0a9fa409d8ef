/*
 * Tells whether memory may have changed without a write by this process, which page_watch.h would see: because it is
 * shared, or because it maps a file, as the weights that safetensors loads do.
 *
 * A file counts as written from its first new modification time on, since writers that map it renew that time seldom.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

/* What lies behind some memory. One of zeros is not known yet. */
struct backing {
	enum { BACKING_UNKNOWN, BACKING_PRIVATE, BACKING_FILE, BACKING_VOLATILE } kind;
	char *path; /* owned; of BACKING_FILE */
	int64_t modified_ns;
};

/* Saves the calls of one push from asking the kernel the same again. Starts as zeros. */
struct backing_round {
	struct mapping *mappings; /* owned; NULL until they are needed */
	uint32_t mapping_count;
	char *path; /* owned; the file that was looked at last */
	int64_t modified_ns;
};

/* Whether nobody else has written to the memory since the previous call with this `backing`. */
bool backing_is_untouched(struct backing *backing, struct backing_round *round, const void *memory, uint64_t bytes);

/* Must be called when the memory may have been mapped anew, and at the end. */
void backing_forget(struct backing *backing);

void backing_round_finish(struct backing_round *round);
