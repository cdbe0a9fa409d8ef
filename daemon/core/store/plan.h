/*
 * Plans: which directories and checkpoints a disk job writes, renames and deletes, in which order. Pure; any thread.
 * daemon/io/store/execute.c carries them out.
 *
 *     survey --> planner --> steps --> disk
 *       ^           |
 *       +-- wants --+
 *
 * A survey begins empty, because a name may have thousands of directories. A planner asks for what it lacks, and is
 * called again with it.
 *
 * Each step is on disk before the next begins, and a crash may come after any of them. Plans depend only on what is on
 * disk, so the next checkpoint, or the next load, finishes what a crash has interrupted.
 */
#pragma once

#include "daemon/core/catalog/run_list.h"
#include "daemon/core/store/job.h"

/* What is known of the directories of a job's model and of its versions. */
struct survey {
	struct inventory inventory;
	bool is_listed[STORED_KIND_COUNT]; /* all directories of that kind are in the inventory, at least by name */
	struct reason failure;             /* why a directory could not be inspected */
};

enum plan_action {
	/* `directory` and `target` are below "checkpoints". */
	PLAN_WRITE,    /* writes the job's checkpoint into `directory`, which is created if necessary */
	PLAN_DISPLACE, /* renames `checkpoint` to "....old-TIME" */
	PLAN_THIN,     /* deletes `checkpoint`, after marking `heir` if there is one */
	PLAN_IDENTIFY, /* adds `run.id` to the manifest of `checkpoint` */
	PLAN_RESCORE,  /* gives the manifest of `heir` the scores that `checkpoint` has */
	PLAN_MOVE,     /* moves `checkpoint` into `target`, which is created if necessary */
	PLAN_RENAME,
	PLAN_EXCHANGE,
	PLAN_DELETE, /* deletes all checkpoints but marked ones, oldest first, and the directory if that leaves it empty
		      */
	PLAN_DISCARD, /* does the same, and renames the directory to `target` if it remains */

	/* They are below "snapshots/MODEL". */
	PLAN_LABEL, /* says that the files belong to `run` */
	PLAN_SPLIT, /* moves the files after `last_step`, or all if that is NO_STEP, into a new directory of `run` */
	PLAN_MERGE, /* moves the files up to `last_step`, or all if that is NO_STEP, into `target`, as those of `run` */
	PLAN_DELETE_SNAPSHOTS,
};

struct plan_step {
	enum plan_action kind;
	bool is_optional; /* it only tidies up: a failure is a warning, and the plan continues */
	char directory[STORED_NAME_BYTES], target[STORED_NAME_BYTES];
	struct generation_name checkpoint, heir; /* version 0: none */
	struct run_identity run;                 /* id 0: none */
	uint64_t last_step;
};

struct store_plan {
	struct store_job *job; /* a planner sets those of its results that follow from the survey */
	const struct survey *survey;

	/* If the planner wants anything, the rest of its result is void. */
	bool wants_listed[STORED_KIND_COUNT];
	struct inventory wants_inspected;

	struct plan_step *steps; /* owned */
	uint64_t count, capacity;
	int error;            /* the job cannot be done, and no step is taken */
	struct reason reason; /* without an error it is a warning */
};

bool plan_is_complete(const struct store_plan *plan);
void plan_finish(struct store_plan *plan);

/* ---- planners ---------------------------------------------------------------------------------------------------- */

/* JOB_SAVE, unless only a manifest is written. */
void plan_save(struct store_plan *plan);

/* JOB_SNAPSHOT and JOB_REWIND have no steps here, but fail if another run has the name on disk. */
void plan_snapshots_check(struct store_plan *plan);

/* JOB_RECOGNIZE has no steps either, but reads the runs that the catalog has not ruled out. */
void plan_recognize(struct store_plan *plan);

/* JOB_RESTORE, JOB_REMOVE, JOB_DELETE and JOB_THIN. */
void plan_restore(struct store_plan *plan);
void plan_remove(struct store_plan *plan);
void plan_delete(struct store_plan *plan);
void plan_thin(struct store_plan *plan);

/* One part of an undo. Each is planned when those before it are done. */
struct undo_task {
	enum {
		TASK_RESTORE,   /* makes the run the current one */
		TASK_DELETE,    /* deletes a copy */
		TASK_SET_ASIDE, /* does the same, but keeps its checkpoints as "MODEL%%undone" */
		TASK_TRIM,      /* deletes the checkpoints that a run has got since the note */
		TASK_RENAME,    /* gives an archived run its former place among the others */
	} kind;
	uint64_t run_id;
};

/* JOB_UNDO. The first two have no steps: they set the job's `noted`, and from that its `tasks`. */
void plan_undo_note(struct store_plan *plan);
void plan_undo_tasks(struct store_plan *plan);
void plan_undo_task(struct store_plan *plan);   /* the one at task_index */
void plan_undo_undone(struct store_plan *plan); /* deletes "MODEL%%undone", or archives it if it is the returning run */
void plan_undo_return(struct store_plan *plan); /* restores the returning run */

/* After a run was saved, loaded or restored, these four put its files in order, one after the other. */
void plan_tidy_checkpoints(
	struct store_plan *plan);                /* thins them, and moves those of abandoned steps to "MODEL%%new" */
void plan_tidy_staging(struct store_plan *plan); /* archives "MODEL%%new" and "MODEL%%swap" */
void plan_tidy_snapshots(
	struct store_plan *plan); /* moves other runs' snapshot= files away, and brings the run's own back */
void plan_tidy_versions(struct store_plan *plan); /* brings back the versions that it keeps for their scores */

/*
 * PLAN_EXCHANGE on a file system that lacks it: three renames. After the first the model has no directory in place, and
 * "MODEL%%swap" is the one that belongs there.
 */
void plan_exchange_by_renames(const struct plan_step *exchange, struct plan_step ret_steps[3]);

/* JOB_SCAN: undoes that first rename wherever a crash has followed it. */
void plan_repair(struct store_plan *plan);

/* JOB_CLAIM: does the same under the name that it has taken. */
void plan_repair_name(struct store_plan *plan);

/*
 * Selects what goes with some runs: all that they own, but for versions that a run which stays keeps too, or may keep
 * because it cannot be read. goes: by the index of the run. ret_selected: by the index in the inventory.
 */
void plan_select(const struct inventory *inventory, const struct run_list *runs, const bool *goes, bool *ret_selected);
