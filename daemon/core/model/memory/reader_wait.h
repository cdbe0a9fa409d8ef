/*
 * A model's wait for readers: an update needs a slot, readers hold all of them, and there is no memory for another.
 *
 * The wait ends with a lease, so it counts as progress for the requests behind it, and no update is lost. The job is
 * warned once, when its training has waited for a second in all.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct model;

enum {
	READER_WAIT_WARNING_MS = 1000,
	READER_WAIT_PROGRESS_MS = 120000, /* lease-min= may be days, and must not hang a job for so long */
};

struct reader_wait {
	uint32_t reader_count;      /* for how many readers an update waits; 0: none waits */
	uint64_t since_ms;          /* when that wait began */
	uint64_t training_since_ms; /* since when a trainer waits too, and that is not counted yet; 0: none waits */
	bool has_used_all_slots;    /* an update has waited although more memory could not have helped */
};

/* Follows the model's state after a change or a request. Returns true once for each job, when its warning is due. */
bool reader_wait_note(struct model *model, uint64_t now_ms, bool is_training_waiting);

/* Whether the model waits for readers, and that still counts as progress. */
bool reader_wait_is_progress(const struct model *model, uint64_t now_ms);

/* Writes the job's warning and returns its text, which stays the same. NULL: none is due. */
const char *reader_wait_warning(const struct model *model, struct reason *ret_text);

/* Writes that the readers are why a request has timed out, and returns the code. */
int reader_wait_explain(const struct model *model, int code, struct reason *reason);
