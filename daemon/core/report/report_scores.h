/*
 * Scores, for `emactl scores`, the page and the metrics.
 */
#pragma once

#include "daemon/core/report/report_json.h"

struct exposition;
struct model;
struct service;

/*
 * Reports scores by their names: whether lower ones are better, all scores, and the best one. Its "model" is the name under
 * which that version is on disk; null: it is not there.
 */
json_t *report_scores(bool *whole, const char *model, const struct json_t *scores);

/* {"scores": ...}, for trainers that poll. The caller frees the string; NULL: out of memory. */
char *report_scores_only(const char *model, const struct json_t *scores);

/* Writes the latest score of each name and profile, and the best of each name. */
void metrics_scores_write(struct exposition *page, const struct service *service);
