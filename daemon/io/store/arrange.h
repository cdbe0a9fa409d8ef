/*
 * Moves directories and files to where their runs want them. Every step is decided by what is on disk, and may be repeated: after a
 * crash the next checkpoint, or the next load, finishes what was begun.
 */
#pragma once

#include "daemon/io/store/workspace.h"

/* "MODEL%%new": where a directory is put together before it gets its name. */
void files_staging_name(const char *directory, char ret_name[STORED_NAME_BYTES]);

/*
 * Archives a directory as "MODEL%%old-TIME". A blank run is deleted instead, and so is a version or a staged checkpoint that its own
 * run is replacing. run_id: that run, or 0.
 */
int files_archive(struct workspace *workspace, const char *name, uint64_t run_id, struct reason *reason);

/* Renames a directory to "MODEL%%old-TIME", whatever it holds. ret_name may be NULL. */
int files_rename_archived(struct workspace *workspace, const char *name, char *ret_name, struct reason *reason);

/* Puts a directory in its model's place, and archives the one that is there, as files_archive does. */
int files_put_in_place(struct workspace *workspace, const char *name, uint64_t run_id, struct reason *reason);

/* Deletes a directory of checkpoints, oldest first. Marked ones stay, and with them the directory. */
int files_delete_checkpoints(struct workspace *workspace, const char *name, bool *ret_remains, struct reason *reason);

enum arrangement {
	ARRANGE_CHECKPOINTS, /* archive the checkpoints of steps that the run has abandoned */
	ARRANGE_SNAPSHOTS,   /* also move the snapshot= files of other runs out of its directories */
	ARRANGE_ALL,         /* also bring its own snapshot= files back, and its versions if a best one is out of place */
	ARRANGE_RESTORED,    /* also bring its versions back in any case, which costs a listing of all names */
};

/* Arranges the files of the run that is in the place of the job's model. */
int files_arrange(struct workspace *workspace, enum arrangement what, struct reason *reason);

/* ARRANGE_ALL at the end of a job that has succeeded. A failure is only a warning. */
void files_arrange_all(const struct files_place *place, struct store_job *job);

/* Whether a run has abandoned the step of a checkpoint. */
bool files_is_abandoned(const struct run_summary *run, const struct generation_name *checkpoint);
