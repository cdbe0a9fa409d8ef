/*
 * Executes plans (daemon/core/store/plan.h): inspects what a planner asks for, and takes its steps. It decides nothing.
 */
#pragma once

#include "daemon/io/store/workspace.h"

/* Calls a planner until it has all that it wants. plan_finish must follow, also after a failure. */
int files_plan_make(struct workspace *workspace, void (*planner)(struct store_plan *plan), struct store_plan *ret_plan,
		    struct reason *reason);

/* Takes one step. If it succeeds, `reason` may be a warning. */
int files_step_take(struct workspace *workspace, const struct plan_step *step, struct reason *reason);

/* Makes a plan and takes its steps. If that succeeds, `reason` may be a warning. */
int files_plan_run(struct workspace *workspace, void (*planner)(struct store_plan *plan), struct reason *reason);

/* Puts the files of the job's run in order, at the end of a job that has succeeded. A failure is only a warning. */
void files_tidy(const struct files_place *place, struct store_job *job);
