/*
 * The parts of reports that come from the catalog.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/report/report_json.h"

struct service;

/* Adds "run" and "archived". The name needs no model in memory; catalog_knows says whether the answer is up to date. */
void report_runs_members(bool *whole, const struct service *service, const char *name, json_t *root);

/* Adds how much a name takes on disk: "disk_bytes", "aside_bytes", "aside_us". */
void report_disk_members(bool *whole, const struct service *service, const char *name, json_t *row);

/* The whole answer to `list`, from a JSON array of the models in memory. NULL: out of memory. */
char *report_list_join(struct service *service, const char *resident_rows);

/* The member "best" of a row of `list`. */
json_t *report_best(const char *name, double value, uint64_t step);
