/*
 * The scores of a run, merged from several nodes. Each node has all of them if they went to every daemon. But under DDP
 * an evaluator may have told only one, and a node that has joined later lacks the early ones. Pure.
 */
#pragma once

#include "client/files/json_slice.h"

#include <stdio.h>

/* The texts that scores are added from must outlive the table. Zero it first. */
struct score_table {
	struct score_row *rows; /* owned */
	uint64_t count, capacity;
};

/*
 * Add the member "scores" of a manifest up to a step, or that of a daemon's report. Of two scores with the same step,
 * name and profile, the one that was added first stays. -ENOMEM.
 */
int score_table_add_stored(struct score_table *table, struct json_slice scores, uint64_t step_max);
int score_table_add_report(struct score_table *table, struct json_slice scores);

/* Writes the member "scores" as a daemon reports it (daemon/core/report/report_scores.c). */
void score_table_write(struct score_table *table, const char *model, FILE *text);

void score_table_finish(struct score_table *table);
