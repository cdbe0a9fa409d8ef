/*
 * Chooses, ranks and tabulates the rows of the daemon's list.
 */
#pragma once

#include "client/emactl/emactl.h"

/* Keeps the rows whose names match one of the command's arguments, or all if it has none. Each must match some row. */
int sweep_filter(const struct emactl *emactl, json_t *rows);

/*
 * Puts the best run first, and those without the metric last. metric: NAME, NAME=min or NAME=max. Both functions return
 * 0, or an exit status with the error printed.
 */
int sweep_sort(const struct emactl *emactl, json_t *rows, const char *metric);

/* Returns a row's best score of such a metric, or NULL. */
json_t *sweep_score(const json_t *row, const char *metric);

/* Writes the columns model, one for each metric, and one for each attribute. Returns 0 or -ENOMEM. */
int sweep_csv_write(const json_t *rows, FILE *stream);
