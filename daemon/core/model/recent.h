/*
 * How a model has done for the last hour: its lag, and how far its weights were from each average. Charts begin with these points. They
 * are lost when the daemon ends.
 *
 * A model has a fixed number of points. While it is young they lie close together. Whenever there is no room left every
 * second one gives way, until they lie so far apart that all of them span an hour; then the oldest goes.
 */
#pragma once

#include <stdint.h>

#include "proto/wire/limits.h"

enum {
	RECENT_SPAN_MS = 3600000,
	RECENT_COUNT_MAX = 240,
	RECENT_EVERY_MS_MIN = 250,
	RECENT_EVERY_MS_MAX = RECENT_SPAN_MS / RECENT_COUNT_MAX,
};

struct recent_point {
	uint64_t at_ms; /* monotonic */
	uint32_t lag;   /* snapshots that were accepted and not averaged */
	float drifts[PROFILE_COUNT_MAX]; /* as parts of the norm of the weights, by column; NAN: there was none */
};

struct recent {
	char profiles[PROFILE_COUNT_MAX][PROFILE_NAME_BYTES_MAX + 1]; /* whose drifts a column has; "": nobody's */
	uint32_t every_ms; /* a point is due so long after the newest */
	uint32_t count;
	struct recent_point points[RECENT_COUNT_MAX]; /* oldest first */
};

struct model;

/* Adds how the model does now, where a point is due. */
void recent_note(struct model *model, uint64_t now_ms);

/* The column of a profile, or -1. */
int recent_column(const struct recent *recent, const char *profile);
