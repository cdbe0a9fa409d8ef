/*
 * One directory of snapshot= files, and its label, which says which run they belong to. The label is an empty file in a tree of its
 * own, because people's scripts list the directory and expect only averages:
 *
 *     snapshots/run42/net/ema/    snapshot-labels/run42%net/ema/ID-PARENT-STEP
 *
 * Files are moved one by one, into a directory that has its label already. So each file has the right owner at every moment. Whole
 * directories are never renamed: "snapshots/run42/net" may be a profile of "run42", and hold the model "run42/net" as well.
 */
#pragma once

#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/workspace.h"

struct snapshot_directory {
	struct workspace *workspace; /* its cursor is at "snapshots/MODEL" */
	char name[STORED_NAME_BYTES];
	int fd;
	struct run_identity owner; /* id 0: it has no label */
	struct files_names steps;  /* of its files, ascending */
	struct reason *reason;
};

/* Opens a directory below the cursor, and lists it. snapshot_directory_close must follow, also after a failure. */
int snapshot_directory_open(struct workspace *workspace, const char *name, bool creates, struct reason *reason,
                            struct snapshot_directory *ret_directory);
void snapshot_directory_close(struct snapshot_directory *directory);

/* Removes the files that a crash has left half-written. */
int snapshot_directory_clean(struct snapshot_directory *directory);

int snapshot_directory_label(struct snapshot_directory *directory, const struct run_identity *owner);

/*
 * Moves the files after a step into a new directory "PROFILE.old-TIME". step: NO_STEP moves all. owner: their label; NULL: they
 * belong to no run.
 */
int snapshot_directory_split(struct snapshot_directory *directory, uint64_t step, const struct run_identity *owner);

/*
 * Moves the files up to a step, or all if it is NO_STEP, into another directory, and removes this one if that empties
 * it. Both lists of steps are then out of date.
 */
int snapshot_directory_merge(struct snapshot_directory *directory, uint64_t step,
			     const struct snapshot_directory *into);

/* Removes the files, the label, and the directory unless somebody else has put something into it. */
int snapshot_directory_delete(struct snapshot_directory *directory);
