/*
 * Writes one checkpoint or snapshot of a copy, under the copy's name. The source's checksums are compared on the way.
 */
#pragma once

#include "client/emactl/copy/copy_source.h"
#include "client/emactl/terminal/progress.h"

#include <signal.h>

struct copy_meter {
	struct progress progress;
	uint64_t done_bytes, total_bytes;
	const volatile sig_atomic_t *signal; /* Unless it is 0, the copy ends with -EINTR. */
};

/*
 * Writes the item's files into a directory that exists, and syncs them. model: what the files are to call their model.
 * Returns 0, STATUS_ECORRUPT, STATUS_ENAME if a header has no room for the name, or a negative errno.
 */
int copy_item_write(struct copy_item *item, const char *directory, const char *model, struct copy_meter *meter,
		    struct reason *reason);

/* Writes a small file that does not exist yet, and syncs it. */
int copy_text_write(const char *directory, const char *name, const char *text, struct reason *reason);
