/*
 * Reads what is in directories, for the catalog (daemon/core/catalog/inventory.h). Changes nothing.
 */
#pragma once

#include "daemon/io/store/workspace.h"

/*
 * Fills in a directory of which only the name is set. The caller owns its summary. Fails if it is not certain what the directory
 * holds, as after an I/O error; it is then STORED_UNREADABLE.
 */
int files_inspect(struct workspace *workspace, struct stored_directory *directory, struct reason *reason);

/* Inspects a directory below "checkpoints" by its name. */
int files_inspect_name(struct workspace *workspace, const char *name, struct stored_directory *ret_directory, struct reason *reason);

/* Adds the names of a model's directories below "snapshots" to an inventory. */
int files_list_snapshots(struct workspace *workspace, const char *model, struct inventory *inventory, struct reason *reason);

/* Finds and inspects all directories of the job's model and of its versions. The caller finishes the inventory, also after a failure. */
int files_inspect_model(struct workspace *workspace, struct inventory *ret_inventory, struct reason *reason);

/* Ends every job: inspects job->directories. For JOB_INSPECT this is all the work. */
int files_inspect_touched(const struct files_place *place, struct store_job *job, struct reason *reason);

/* JOB_SCAN */
int files_scan(const struct files_place *place, struct store_job *job);
