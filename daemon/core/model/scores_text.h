/*
 * The table of scores as JSON, as saved states and checkpoints hold it:
 *
 *     {"rows": [[1000, "accuracy", "ema", 0.91, false], ...], "kept": [1000, 3000], "writers": {"1000": ID, ...}}
 *               step    name       profile  value; null: not finite
 *                                                 lower ones are better
 *
 * A row that names its branch ends with it. A saved state may also have "pending", a step (see scores_pending).
 */
#pragma once

#include <stdio.h>

#include "proto/util/score_name.h"

struct json_t;
struct scores;

/* Reads the rows up to the first invalid one. Without `object` there is no table, and *ret_scores is NULL. -ENOMEM. */
int scores_decode(const struct json_t *object, struct scores **ret_scores);

/* Writes without jansson, because the saved state is written at each score, and jansson takes ten times as long. */
void scores_write(const struct scores *scores, FILE *file);

/* Whether lower is better, as JSON. */
const char *scores_lower_text(enum score_direction direction);
