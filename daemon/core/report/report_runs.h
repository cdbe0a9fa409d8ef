/*
 * The parts of reports that come from the catalog.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/report/report_json.h"

struct best_score;
struct model;
struct run_summary;
struct service;
struct viewer;

/* Adds "run" and "archived". The name needs no model in memory; catalog_knows says whether the answer is up to date. */
void report_runs_members(bool *whole, const struct service *service, const struct viewer *viewer, const char *name, json_t *root);

/* The versions that are on disk for scores and count for no archived run, newest first. model: the current run, or NULL. */
json_t *report_scored_versions(bool *whole, const struct service *service, const struct viewer *viewer, const char *name,
			       const struct model *model);

/*
 * Adds "all_scored", if some metric has a score for the run's last step and for each one on disk. An evaluator of a sweep
 * then need not ask about that run. Of `run` it reads the step, the best scores and the scored steps.
 */
void report_all_scored(bool *whole, const struct service *service, const char *name, const struct run_summary *run, json_t *row);

/* Adds how much a name takes on disk: "disk_bytes", "aside_bytes", "marked_bytes", "aside_us". */
void report_disk_members(bool *whole, const struct service *service, const struct viewer *viewer, const char *name,
			 json_t *row);

/* The whole answer to `list`, from a JSON array of the models in memory. NULL: out of memory. */
char *report_list_join(struct service *service, const struct viewer *viewer, const char *resident_rows);

/* Adds what a sweep's runs are compared by to a row of `list`. attributes: as attributes_plain returns them. */
void report_result_members(bool *whole, const struct best_score *scores, size_t count, const char *attributes, json_t *row);
