/*
 * The history of a profile: what was changed while it ran, oldest first, as a JSON array that travels in the metadata
 * of its averages:
 *
 *     [{"step":1200,"updates":1200,"change":"schedule","from":"constant:decay=0.99","to":"constant:decay=0.999"}, ...]
 *
 * The oldest entries give way when it has more than HISTORY_BYTES_MAX bytes.
 */
#pragma once

#include <stdint.h>

#include "proto/wire/limits.h"

struct history_entry {
	uint64_t step;
	uint64_t updates;
	const char *change; /* "started", "schedule", "seeded", "rewound", "continued" */
	const char *from;   /* NULL: none */
	const char *to;     /* NULL: none */
};

/* The histories of all profiles of a model. */
struct histories {
	char *of[PROFILE_COUNT_MAX]; /* owned; NULL: nothing was changed */
};

void histories_finish(struct histories *histories);

/* Moves the histories of `others` to `histories`. */
void histories_take(struct histories *histories, struct histories *others);

/* Gives a profile a copy of a history; NULL: none. -ENOMEM. */
int histories_copy(struct histories *histories, uint32_t profile, const char *history);

/* Appends to *history, which is owned and may be NULL. -ENOMEM: it is as it was. */
int history_append(char **history, const struct history_entry *entry);
