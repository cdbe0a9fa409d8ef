/*
 * Puts the files of the current run in order. See plan.h.
 */
#include "daemon/core/store/plan_inner.h"

#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/average_id.h"

static bool is_run(const struct stored_directory *directory)
{
	return directory && directory->state == STORED_KNOWN && !directory->summary.scored;
}

/* The run in the place of the job's model, or NULL. */
static const struct run_summary *current_find(struct store_plan *plan)
{
	const struct stored_directory *there = plan_find(plan, plan->job->directory);

	return !plan_fail_unreadable(plan, there) && is_run(there) ? &there->summary : NULL;
}

/* Whether some of the run's own files may be out of place: it was loaded or restored, or the catalog has noticed one.
 */
static bool gathers(const struct store_job *job)
{
	return job->kind != JOB_SAVE || job->save.arranges;
}

/* ---- checkpoints ------------------------------------------------------------------------------------------------- */

/* Checkpoints of abandoned steps that have the run's own id stay with it: nobody has archived them. */
static bool is_abandoned(const struct stored_directory *directory, const struct stored_checkpoint *checkpoint)
{
	return is_run(directory) && stored_abandons(directory, &checkpoint->name) && checkpoint->run_id != 0 &&
	       checkpoint->run_id != directory->summary.run.id;
}

static void thin(struct store_plan *plan, const struct stored_directory *there)
{
	const struct job_save *save = &plan->job->save;
	const struct retention_limits limits = {.checkpoint_keep_count = save->keep_count,
						.checkpoint_keep_steps = save->keep_steps};
	struct retained *items = calloc(there->checkpoint_count + 1, sizeof *items);
	size_t count = 0;

	if (!items) {
		plan_fail_memory(plan);
		return;
	}
	for (size_t i = 0; i < there->checkpoint_count; i++) {
		const struct stored_checkpoint *at = &there->checkpoints[i];
		const bool is_new = generation_compare(&at->name, &save->name) == 0;

		if (!is_abandoned(there, at))
			items[count++] = (struct retained){
				.class = RETAINED_CHECKPOINT,
				.step = at->name.step,
				.version = at->name.version,
				.is_pinned = is_new || at->is_marked || run_summary_is_best(&there->summary, &at->name),
				.is_interim = is_new ? save->is_interim : at->name.version == save->interim_version,
			};
	}
	retention_decide(items, count, &limits);
	for (const struct retained *at = items; at < items + count; at++) {
		struct plan_step step = {PLAN_THIN, .is_optional = true, .checkpoint = {at->step, at->version}};

		if (at->marks_next)
			step.heir = (struct generation_name){at[1].step, at[1].version};
		if (at->verdict != RETENTION_STAYS)
			plan_add(plan, step, there->name, NULL);
	}
	free(items);
}

void plan_thin(struct store_plan *plan)
{
	const struct job_thin *job = &plan->job->thin;
	const struct stored_directory *there = plan_find(plan, plan->job->directory);

	if (!is_run(there) || there->summary.run.id != job->run_id || there->summary.version <= job->name.version)
		return;
	for (size_t i = 0; i < there->checkpoint_count; i++)
		if (generation_compare(&there->checkpoints[i].name, &job->name) == 0 && !there->checkpoints[i].is_marked)
			plan_add(plan, (struct plan_step){PLAN_THIN, .checkpoint = job->name}, there->name, NULL);
}

static void abandoned_move(struct store_plan *plan, const struct stored_directory *there)
{
	const struct run_identity *run = &there->summary.run;
	const struct stored_directory *staged = plan_find_beside(plan, STORED_STAGING);
	char staging[STORED_NAME_BYTES];

	if (staged && staged->error)
		return;
	stored_name_write(there->name, STORED_STAGING, staging);
	/* The newest goes first, because it gives the directory its identity. */
	for (size_t i = there->checkpoint_count; i-- > 0;) {
		if (!is_abandoned(there, &there->checkpoints[i]))
			continue;
		/* What a crash has left there is completed if it is a part of these steps, and else archived by itself.
		 */
		if (staged && staged->summary.run.id != run->parent)
			plan_archive(plan, staged, run->id);
		staged = NULL;
		plan_add(plan, (struct plan_step){PLAN_MOVE, .checkpoint = there->checkpoints[i].name}, there->name,
			 staging);
	}
}

void plan_tidy_checkpoints(struct store_plan *plan)
{
	const struct stored_directory *there = plan_find(plan, plan->job->directory);

	/* Asking now saves a round. */
	(void)plan_find_beside(plan, STORED_STAGING);
	if (!there || plan_fail_unreadable(plan, there))
		return;
	if (plan->job->kind == JOB_SAVE && plan->job->save.as == SAVE_CHECKPOINT)
		thin(plan, there);
	abandoned_move(plan, there);
}

/*
 * Whether a crash has kept the staged run from taking this run's place. It then stays staged: its trainer may come
 * back, and would be fenced if its run was archived.
 */
static bool was_replacing(const struct stored_directory *staged, const struct run_summary *run)
{
	const struct run_summary *other = &staged->summary;

	return staged->state == STORED_KNOWN && !other->is_blank && other->run.origin != run->run.origin &&
	       average_id_replaces(other->run.id, run->run.id);
}

void plan_tidy_staging(struct store_plan *plan)
{
	const struct stored_directory *staged = plan_find_beside(plan, STORED_STAGING);
	const struct stored_directory *swapped = plan_find_beside(plan, STORED_SWAP);
	const struct run_summary *run = staged || swapped ? current_find(plan) : NULL;

	if (!run || plan_fail_unreadable(plan, staged))
		return;
	plan_archive(plan, swapped, 0);
	if (staged && !was_replacing(staged, run))
		plan_archive(plan, staged, run->run.id);
}

/* ---- snapshot= files --------------------------------------------------------------------------------------------- */

static bool has_snapshots(const struct run_summary *run, const char *profile)
{
	for (uint32_t p = 0; p < run->profile_count; p++)
		if (strcmp(run->profiles[p], profile) == 0)
			return run->snapshot_steps[p] != NO_STEP;
	return false;
}

/* As run_list_common_step. The name's other runs are not read for a run that has just forked from the other. */
static uint64_t common_step(struct store_plan *plan, struct run_identity one, struct run_identity other)
{
	uint64_t step = run_list_common_step(NULL, one, other);
	struct run_list runs;

	if ((step == NO_STEP || gathers(plan->job)) && (one.parent != 0 || other.parent != 0) &&
	    plan_runs(plan, &runs)) {
		step = run_list_common_step(&runs, one, other);
		run_list_finish(&runs);
	}
	return step;
}

/* Leaves only those files in a profile's directory that the run has written, or has in common with their owner. */
static void snapshots_claim(struct store_plan *plan, const struct stored_directory *directory,
			    const struct run_summary *run)
{
	const struct run_identity owner = directory->summary.run;
	const bool has_files = directory->first_step != NO_STEP;
	uint64_t last = NO_STEP;
	bool keeps_some;

	/* Earlier releases wrote no labels. Their files are the run's own if its manifest says that it has any. */
	if (owner.id != 0)
		last = common_step(plan, run->run, owner);
	else if (has_snapshots(run, directory->name))
		last = directory->summary.step;
	keeps_some = has_files && last != NO_STEP && directory->first_step <= last;
	if (has_files && (!keeps_some || directory->summary.step > last))
		plan_add(plan, (struct plan_step){PLAN_SPLIT, .run = owner, .last_step = last}, directory->name, NULL);
	plan_add(plan, (struct plan_step){keeps_some ? PLAN_LABEL : PLAN_DELETE_SNAPSHOTS, .run = run->run},
		 directory->name, NULL);
}

static bool is_place_readable(const struct inventory *inventory, const char *profile)
{
	for (size_t i = 0; i < inventory->count; i++)
		if (inventory->items[i]->kind == STORED_SNAPSHOTS && strcmp(inventory->items[i]->name, profile) == 0)
			return inventory->items[i]->state == STORED_KNOWN;
	return true;
}

/*
 * Brings the run's own files back from an archived directory. A restored run also gets those of the steps that it has
 * in common with their owner: they went with whichever branch was current last, even one without a checkpoint.
 */
static void snapshots_gather(struct store_plan *plan, const struct stored_directory *directory,
			     const struct run_summary *run)
{
	const struct run_identity owner = directory->summary.run;
	const bool is_restored = plan->job->kind == JOB_RESTORE || plan->job->kind == JOB_UNDO;
	struct plan_step step = {PLAN_MERGE, .run = run->run, .last_step = NO_STEP};

	if (owner.id != run->run.id) {
		if (!is_restored || owner.id == 0 || owner.id == NO_RUN)
			return;
		step.last_step = common_step(plan, run->run, owner);
		if (step.last_step == NO_STEP || directory->first_step > step.last_step)
			return;
	}
	plan_add(plan, step, directory->name, directory->summary.profiles[0]);
}

void plan_tidy_snapshots(struct store_plan *plan)
{
	const struct inventory *inventory = &plan->survey->inventory;
	const struct run_summary *run;

	if ((!gathers(plan->job) && !plan->job->save.is_first) || !plan_knows(plan, STORED_SNAPSHOTS) ||
	    !(run = current_find(plan)))
		return;
	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->kind == STORED_SNAPSHOTS && at->error && !plan->error)
			reason_set(&plan->reason, 0,
			           "some post-hoc snapshots could not be moved to their run's directory, and nothing "
			           "was deleted. Cause: %.300s",
				   plan->survey->failure.text);
		else if (at->kind == STORED_SNAPSHOTS && at->is_in_place && at->summary.run.id != run->run.id)
			snapshots_claim(plan, at, run);
	}
	for (size_t i = 0; gathers(plan->job) && i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->kind == STORED_SNAPSHOTS && at->state == STORED_KNOWN && !at->is_in_place &&
		    is_place_readable(inventory, at->summary.profiles[0]))
			snapshots_gather(plan, at, run);
	}
}

/* ---- versions ---------------------------------------------------------------------------------------------------- */

/* Checking this is cheaper than listing all names. */
static bool has_best_in_place(struct store_plan *plan, const struct run_summary *run)
{
	char version[MODEL_NAME_BYTES_MAX + 1], name[GENERATION_DIRECTORY_BYTES];
	bool has_all = true;

	for (size_t k = 0; k < run->kept_count; k++) {
		const struct stored_directory *there;

		if (!run->kept[k].is_best || !version_name_write(plan->job->name, run->kept[k].step, version))
			continue;
		generation_directory_write(version, name);
		there = plan_find(plan, name);
		has_all = has_all && there &&
			  there->summary.run.id == (run->kept[k].writer ? run->kept[k].writer : run->run.id);
	}
	return has_all;
}

void plan_tidy_versions(struct store_plan *plan)
{
	const struct inventory *inventory = &plan->survey->inventory;
	const struct run_summary *run = gathers(plan->job) ? current_find(plan) : NULL;
	const bool is_restored = plan->job->kind == JOB_RESTORE || plan->job->kind == JOB_UNDO;

	if (!run || run->kept_count == 0 || (!is_restored && has_best_in_place(plan, run)) ||
	    !plan_is_complete(plan) || !plan_knows(plan, STORED_CHECKPOINTS))
		return;
	for (size_t k = 0; k < run->kept_count; k++) {
		const size_t index = inventory_version(inventory, plan->job->name, &run->run, &run->kept[k]);
		const struct stored_directory *version = index == SIZE_MAX ? NULL : inventory->items[index], *there;

		if (!version || version->is_in_place)
			continue;
		/* Somebody may have continued training from the version that is there. */
		there = inventory_in_place(inventory, version->model);
		if (!is_run(there))
			plan_put_in_place(plan, version->name, 0);
	}
}
