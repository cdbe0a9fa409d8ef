/*
 * Merges the scores that several nodes have for one run.
 *
 * No single node need have them all: under DDP an evaluator may report to only one daemon, and a node that has joined
 * later lacks the early scores. A version of a sharded run counts as on disk only if every node that has its score also
 * has its shard.
 */
#pragma once

#include "client/stored/stored_run.h"

/* A zeroed table is empty. Its rows point into the JSON trees that were added, so those must outlive it. */
struct score_table {
	struct score_row *rows; /* owned */
	uint64_t count, capacity;
	uint64_t unknown_step; /* From this step on, some node's manifest is too old to list its shards. 0: none is. */
};

/*
 * Adds the run's scores in a node's newest manifest. If the table already has a score for the same step,
 * metric and profile, that one stays. Returns 0 or -ENOMEM.
 */
int score_table_add_stored(struct score_table *table, const struct stored_run *run, const struct stored_node *node);
/* Works like score_table_add_stored, but adds all scores of a daemon's report. */
int score_table_add_report(struct score_table *table, const json_t *report);

/* Returns the member "scores" as a daemon reports it (daemon/core/report/report_scores.c), or NULL without memory. */
json_t *score_table_report(const struct score_table *table, const char *model);

void score_table_finish(struct score_table *table);
