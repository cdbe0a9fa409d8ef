/*
 * A progress bar on a terminal: how much is done, how fast, and how long the rest takes. Elsewhere nothing is shown.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct progress {
	bool is_shown;       /* false: every call does nothing */
	const char *label;   /* behind the figures; NULL: none */
	bool is_drawn;       /* a bar is on the line and must be wiped */
	uint64_t started_us; /* monotonic */
	uint64_t phase_us;   /* when done_bytes last began anew: a copy may have several parts */
	uint64_t phase_bytes; /* done_bytes then */
	uint64_t done_bytes;
	uint64_t drawn_us;
};

/* is_allowed: whether the user wants a bar. It is shown only if standard error is a terminal. */
void progress_begin(struct progress *progress, bool is_allowed);

/* Redraws, at most ten times a second. */
void progress_update(struct progress *progress, uint64_t done_bytes, uint64_t total_bytes);

/* Wipes the bar; call it before anything else is written to the terminal. */
void progress_end(struct progress *progress);

uint64_t progress_elapsed_us(const struct progress *progress);
