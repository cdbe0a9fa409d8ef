/*
 * Facts as JSON: what `emactl status`, `list` and `show` print. Member names have their units last.
 * A report leaves out the runs that its viewer may not know of.
 */
#pragma once

#include "proto/wire/message.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct store_job;
struct instant;
struct model;
struct service;
struct viewer;

/* Each returns a string to be freed with free(), or NULL when there is no memory. */
char *report_status(const struct service *service, const struct viewer *viewer, const struct instant *now);

/* {"error": "no-model", "message": "..."} */
char *report_error(int status, const char *sentence);

/* ---- report_models.c --------------------------------------------------------------------------------------------- */

char *report_list(struct service *service, const struct viewer *viewer);
/* The same with at most one row, that of a model in memory. */
char *report_list_one(const struct service *service, const struct viewer *viewer, struct text name);
/* tensors: with a row for each. */
char *report_show(const struct service *service, const struct viewer *viewer, const struct model *model, bool tensors);
/* {"norms": {"TENSOR": ["DTYPE", NORM], ...}}: those of the step's snapshot that are known. */
char *report_norms(const struct model *model, uint64_t step);

/* ---- report_history.c -------------------------------------------------------------------------------------------- */

/* order: what the disk holds, NULL where the daemon has none. */
char *report_history(const struct service *service, const struct viewer *viewer, const char *name, const struct model *model,
		     const struct store_job *job);

bool report_has_archived_runs(const struct service *service, const char *name);

/* False: the name's current run is hidden from the viewer, who may still have archived runs of that name. */
bool report_shows_current(const struct service *service, const struct viewer *viewer, const char *name);

/* The current run and the archived ones, as in the history, without loading the model. */
char *report_runs(const struct service *service, const struct viewer *viewer, const char *name);

/* Renders up to so many rows that report_list will need. -EAGAIN: more are left. -ENOMEM. */
int report_list_prepare(struct service *service, size_t count_max);

/* ---- report_recent.c --------------------------------------------------------------------------------------------- */

/* The model's last hour, in columns of equal length; null where there was no value. */
char *report_recent(const struct model *model, const struct instant *now);
