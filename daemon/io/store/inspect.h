/*
 * Reads what is in directories, for plans and for the catalog (daemon/core/catalog/inventory.h). Changes nothing.
 */
#pragma once

#include "daemon/io/store/workspace.h"

/* Adds what a planner wants to the workspace's survey. */
int files_survey(struct workspace *workspace, const struct store_plan *plan, struct reason *reason);

/* Ends every job: inspects job->directories. For JOB_INSPECT this is all the work. */
int files_inspect_touched(const struct files_place *place, struct store_job *job, struct reason *reason);

/* Fills in the results of JOB_SCAN. */
int files_scan_names(const struct files_place *place, struct store_job *job);
