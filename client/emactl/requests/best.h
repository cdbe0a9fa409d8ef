/*
 * Finds the version of a model with the best score of a name.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/runs/best_score.h"

/* 0, or an exit status with the error printed. */
int best_find(const struct emactl *emactl, struct emad_client *client, const struct best_request *request, struct best *ret_best);

/* Says so if abandoned steps have a better score of the metric than the model's report of scores. */
void best_note_abandoned(const struct emactl *emactl, const json_t *report, const char *model, const char *metric);
