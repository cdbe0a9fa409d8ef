/*
 * What the planners of plan.h are made of.
 */
#pragma once

#include "daemon/core/store/plan.h"

/* Each of these asks for what the survey lacks, and returns NULL or false until that has come. */

/* The directory with the kind and the name of `key`, or with that name below "checkpoints". NULL: there is none. */
const struct stored_directory *plan_find_like(struct store_plan *plan, const struct stored_directory *key);
const struct stored_directory *plan_find(struct store_plan *plan, const char *name);

/* The job's directory with a suffix: STORED_STAGING or STORED_SWAP. */
const struct stored_directory *plan_find_beside(struct store_plan *plan, const char *suffix);

/* Whether all directories of a kind have been inspected. */
bool plan_knows(struct store_plan *plan, enum stored_kind kind);

/* The runs of the job's model. run_list_finish must follow true. */
bool plan_runs(struct store_plan *plan, struct run_list *ret_runs);

/*
 * As plan_runs, for a plan that deletes what no run needs: it fails after a read error. A directory that the daemon may
 * not read does not count, because that does not pass.
 */
bool plan_runs_strictly(struct store_plan *plan, struct run_list *ret_runs);

/* Fails the plan with the error of a directory that could not be inspected. False: it has none, or is NULL. */
bool plan_fail_unreadable(struct store_plan *plan, const struct stored_directory *directory);
void plan_fail_memory(struct store_plan *plan);

/* Appends a step. target may be NULL. */
void plan_add(struct store_plan *plan, struct plan_step step, const char *directory, const char *target);

/* The name to which a step has renamed a directory, or else its own. */
const char *plan_name_after(const struct store_plan *plan, const struct stored_directory *directory);

/* Renames a directory to "MODEL%%old-TIME", later than all others of its model. */
void plan_rename_archived(struct store_plan *plan, const struct stored_directory *directory,
			  char ret_name[STORED_NAME_BYTES]);

/*
 * Archives a directory, unless it is NULL. A blank run is deleted instead, and so is what the run `replacer` has
 * written itself. replacer may be 0.
 */
void plan_archive(struct store_plan *plan, const struct stored_directory *directory, uint64_t replacer);

/* Makes the id of a run permanent before it moves: if the first release has written it, its id depends on its place. */
void plan_identify(struct store_plan *plan, const struct stored_directory *directory);

/* Puts the directory `name` in its model's place. The one that is there is archived as by plan_archive. */
void plan_put_in_place(struct store_plan *plan, const char *name, uint64_t replacer);

/* Makes a run the current one, unless it is. *ret_step: of its newest checkpoint. */
void plan_restore_run(struct store_plan *plan, uint64_t id, uint64_t *ret_step);

/*
 * Whether a run may have the place of the job's model: it is free or the run's own, or the run has no checkpoint yet
 * and was meant to replace the one that is there (average_id.h). Otherwise the plan fails with STATUS_EEXISTS.
 */
bool plan_check_owner(struct store_plan *plan, uint64_t run_id, bool is_first);
