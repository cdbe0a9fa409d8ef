/*
 * Scores, for `emactl scores`, the page and the metrics.
 */
#pragma once

#include <stdio.h>

#include "daemon/core/report/report_json.h"

struct exposition;
struct model;
struct model_facts;
struct scores;
struct service;

/*
 * Writes the member "scores". For each name it has whether lower ones are better, all scores, and the best one. Its
 * "model" is the name under which that version is on disk; null: it is not there.
 */
void report_scores_write(bool *whole, const struct service *service, const char *model, const struct model_facts *metadata,
			 FILE *file);

/*
 * {"scores": ...}, for trainers that poll. If only this node has its shard of the model, "shard_steps" lists the scored
 * steps that it has on disk. The caller frees the string; NULL: out of memory.
 */
char *report_scores_only(const struct service *service, const char *model, const struct model_facts *metadata);

/* Writes the latest score of each name and profile, and the best of each name. */
void metrics_scores_write(struct exposition *page, const struct service *service);
