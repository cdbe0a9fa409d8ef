/*
 * Retention: what may be deleted without being asked for by name. Pure; the catalog and the disk jobs carry it out.
 *
 *     retention_choose_runs         whole runs, by the limits
 *     retention_choose_checkpoints  the checkpoints of one run, by checkpoint-keep
 *     retention_thin                the snapshot= files of one profile, by keep=
 *
 * Those files are thinned by their place in the row of multiples of the interval, not by their age: so the steps
 * that stay are spread over the whole training, the first and the last among them.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/config/settings.h"
#include "proto/format/generation.h"

enum { RETENTION_NAME_BYTES = 20 + 12 + 1 }; /* "00000000000000000016.safetensors" and its NUL */

/* Whether a multiple of the interval lies behind step_previous and not behind step. interval 0: never. */
bool retention_due(uint64_t step, uint64_t step_previous, uint64_t interval);

/* The name of the file that holds a step. */
void retention_name_write(uint64_t step, char ret_name[RETENTION_NAME_BYTES]);

/* Whether a name is one of those, and of which step. */
bool retention_name_parse(const char *name, uint64_t *ret_step);

/*
 * Marks the files that go so that at most keep_count stay: the interval doubles until what stays is few enough, and a
 * file whose step / interval is not a multiple of that goes. The oldest and the newest stay; of keep_count 1 the newest
 * alone. steps: ascending, no two equal. keep_count 0: all stay. Returns how many go.
 */
size_t retention_thin(const uint64_t *steps, size_t step_count, uint64_t interval, uint64_t keep_count,
                      bool *ret_goes);

enum checkpoint_fate {
	CHECKPOINT_STAYS,
	CHECKPOINT_GOES,
	CHECKPOINT_GOES_AFTER_MARKING_NEXT, /* without it nobody could tell any more that the next one is a milestone */
};

/* The newest keep_count checkpoints stay, and the first at or after each multiple of keep_steps. names: oldest first. */
void retention_choose_checkpoints(const struct generation_name *names, size_t count, uint64_t keep_count, uint64_t keep_steps,
                                  enum checkpoint_fate *ret_fates);

/* In the order in which the limits take them. */
enum retention_class {
	RETAINED_UNNAMED,
	RETAINED_ABANDONED,
	RETAINED_ARCHIVED,
	RETAINED_PROTECTED, /* a current run, or the longest archived run of its name: only ended-max and ended-age take it */
};

enum retention_verdict { RETENTION_STAYS, RETENTION_UNNAMED_MAX, RETENTION_UNNAMED_AGE, RETENTION_ENDED_MAX, RETENTION_ENDED_AGE };

/* A run that is not in use. */
struct retained {
	const void *key; /* the caller's */
	enum retention_class class;
	uint64_t bytes; /* that deleting it would free */
	uint64_t updates;
	uint64_t changed_us; /* when it was last updated, or archived */
	enum retention_verdict verdict;
};

/*
 * Sorts the runs into the order in which they would go, and sets each verdict. Archived runs with fewer updates go first, and
 * otherwise older ones. A limit of bytes never takes the last run that it counts.
 */
void retention_choose_runs(struct retained *runs, size_t count, const struct settings *settings, uint64_t wall_us);

/* The name of the setting. */
const char *retention_verdict_name(enum retention_verdict verdict);
