/*
 * Restores and deletes whole runs. See plan.h.
 */
#include "daemon/core/store/plan_inner.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

void plan_recognize(struct store_plan *plan)
{
	const struct inventory *inventory = &plan->survey->inventory;
	const size_t end = inventory_end(inventory, plan->job->name);

	plan->wants_listed[STORED_CHECKPOINTS] = !plan->survey->is_listed[STORED_CHECKPOINTS];
	for (size_t i = inventory_seek(inventory, plan->job->name, 0); i < end; i++)
		if (inventory_find(&plan->job->recognize.ruled_out, inventory->items[i]) == SIZE_MAX)
			(void)plan_find_like(plan, inventory->items[i]);
}

/* ---- restoring --------------------------------------------------------------------------------------------------- */

/* Labels the snapshot= files of earlier releases while their places still say whose they are. */
static void snapshots_label(struct store_plan *plan, const struct run_list *runs)
{
	const struct inventory *inventory = &plan->survey->inventory;

	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];
		const struct stored_run *owner = runs->owners[i].run;

		if (at->kind == STORED_SNAPSHOTS && at->state == STORED_KNOWN && at->summary.run.id == 0 && owner)
			plan_add(plan, (struct plan_step){PLAN_LABEL, .run = owner->directory->summary.run}, at->name,
				 NULL);
	}
}

static bool has_checkpoint(const struct stored_directory *directory, const struct generation_name *name)
{
	for (size_t i = 0; i < directory->checkpoint_count; i++)
		if (generation_compare(&directory->checkpoints[i].name, name) == 0)
			return true;
	return false;
}

/* The checkpoints of the steps that two runs share go to the one that becomes current. The other keeps its newest. */
static void common_checkpoints_move(struct store_plan *plan, const struct run_list *runs,
				    const struct stored_directory *from, const struct stored_directory *to)
{
	const uint64_t common = run_list_common_step(runs, from->summary.run, to->summary.run);

	for (size_t i = 0; common != NO_STEP && i < from->checkpoint_count; i++) {
		const struct generation_name *at = &from->checkpoints[i].name;

		if (at->step <= common && at->version < to->summary.version && at->version < from->summary.version &&
		    !stored_abandons(to, at) && !stored_abandons(from, at) && !has_checkpoint(to, at))
			plan_add(plan, (struct plan_step){PLAN_MOVE, .checkpoint = *at}, from->name, to->name);
	}
}

static void make_current(struct store_plan *plan, const struct run_list *runs, const struct stored_directory *target)
{
	const struct stored_directory *current = plan_find(plan, plan->job->directory);
	const struct stored_directory *staged = plan_find_beside(plan, STORED_STAGING);
	char name[STORED_NAME_BYTES];

	if (current && current->state == STORED_KNOWN)
		common_checkpoints_move(plan, runs, current, target);
	plan_identify(plan, target);
	strcpy(name, target->name);
	/* The exchange leaves the current run under the target's name, which therefore has to be the newest of all. */
	if (current && target != staged) {
		plan_archive(plan, staged, 0);
		plan_rename_archived(plan, target, name);
	}
	plan_put_in_place(plan, name, 0);
}

void plan_restore_run(struct store_plan *plan, uint64_t id, uint64_t *ret_step)
{
	const struct stored_run *run;
	struct run_list runs;

	if (!plan_runs(plan, &runs))
		return;
	/* An archived run is preferred to a current one with the same id. */
	run = run_list_find_archived(&runs, id);
	if (!run && runs.count > 0 && runs.items[0].directory->summary.run.id == id)
		run = runs.items;
	if (run) {
		*ret_step = run->directory->summary.step;
		snapshots_label(plan, &runs);
		if (!run->directory->is_in_place)
			make_current(plan, &runs, run->directory);
	} else {
		plan->error = reason_set(&plan->reason, STATUS_ENOVERSION,
					 "run %016" PRIx64 " of '%s' is not on disk any more: the model's history "
					 "lists the remaining runs",
					 id, plan->job->name);
	}
	run_list_finish(&runs);
}

void plan_restore(struct store_plan *plan)
{
	plan_restore_run(plan, plan->job->restore.run_id, &plan->job->restore.step);
}

/* ---- deleting ---------------------------------------------------------------------------------------------------- */

void plan_select(const struct inventory *inventory, const struct run_list *runs, const bool *goes, bool *ret_selected)
{
	for (size_t i = 0; i < inventory->count; i++)
		ret_selected[i] = runs->owners[i].run && goes[runs->owners[i].run - runs->items];
	for (size_t r = 0; r < runs->count; r++) {
		const struct stored_directory *run = runs->items[r].directory;

		for (size_t k = 0; !goes[r] && k < run->summary.kept_count; k++) {
			const size_t index =
				inventory_version(inventory, run->model, &run->summary.run, &run->summary.kept[k]);

			if (index != SIZE_MAX)
				ret_selected[index] = false;
		}
		for (size_t i = 0; !goes[r] && run->state != STORED_KNOWN && i < inventory->count; i++)
			ret_selected[i] = ret_selected[i] && !run_list_may_keep(run, inventory->items[i]);
	}
}

/* Whether a directory of checkpoints may hold a run of anybody but the owner who has asked for the removal. */
static bool is_foreign_run(const struct store_job *job, const struct stored_directory *run)
{
	const bool is_current = run->is_in_place && strcmp(run->model, job->name) == 0;

	if (run->state == STORED_KNOWN)
		return !owner_equal(&run->summary.owner, &job->remove.owner);
	/* The run in memory has told its owner, even if its manifests cannot. */
	if (is_current && job->remove.run_id != 0 && !job->remove.is_first)
		return false;
	return run->state != STORED_EMPTY || run->has_displaced;
}

/* Snapshots name no owner. If others have runs under the name, only those that are labeled with an own run are own. */
static bool is_foreign(const struct store_plan *plan, const struct stored_directory *directory)
{
	const struct inventory *inventory = &plan->survey->inventory;
	const struct run_identity *label = &directory->summary.run;
	const size_t end = inventory_end(inventory, directory->model);
	bool has_others = false;

	if (directory->kind == STORED_CHECKPOINTS)
		return is_foreign_run(plan->job, directory);
	if (label->id != 0 && label->id == plan->job->remove.run_id)
		return false;
	for (size_t i = inventory_seek(inventory, directory->model, 0); i < end; i++) {
		const struct stored_directory *run = inventory->items[i];

		if (run->kind != STORED_CHECKPOINTS)
			continue;
		if (label->id != 0 && label->id == run->summary.run.id)
			return is_foreign_run(plan->job, run);
		has_others = has_others || is_foreign_run(plan->job, run);
	}
	return has_others;
}

static bool has_own_run(const struct inventory *inventory, const struct store_job *job)
{
	for (size_t i = inventory_seek(inventory, job->name, 0); i < inventory_end(inventory, job->name); i++)
		if (inventory->items[i]->kind == STORED_CHECKPOINTS && inventory->items[i]->state == STORED_KNOWN &&
		    !stored_is_version(inventory->items[i]))
			return true;
	return false;
}

/* Whether a directory of the survey is to be deleted. */
static bool is_selected(const struct store_plan *plan, const struct stored_directory *directory)
{
	const struct store_job *job = plan->job;

	if (job->kind == JOB_REMOVE && job->remove.spares_others && is_foreign(plan, directory))
		return false;
	if (job->kind == JOB_DELETE)
		return inventory_find(&job->deletion.expected, directory) != SIZE_MAX;
	/* A run that is called like a version does not take that version along. */
	if (stored_is_version(directory) && strcmp(directory->model, job->name) == 0)
		return !has_own_run(&plan->survey->inventory, job);
	/* "MODEL@STEP" is a model of its own if somebody has continued training from it, or if that cannot be ruled
	 * out. */
	return strcmp(directory->model, job->name) == 0 || stored_is_version(directory) ||
	       directory->state == STORED_EMPTY;
}

/*
 * The order leaves nothing behind unnoticed after a crash: the scan finds snapshot= files only through a directory of
 * checkpoints, and a run must not outlive the versions that it lists.
 */
static uint32_t pass_of(const struct stored_directory *directory)
{
	return directory->kind == STORED_SNAPSHOTS ? 0 : stored_is_version(directory) ? 2 : 1;
}

/* Frees the name with one rename, so that neither a crash nor a mark brings the run back at an older checkpoint. */
static void place_vacate(struct store_plan *plan)
{
	const struct stored_directory *current = inventory_in_place(&plan->survey->inventory, plan->job->name),
				      *swapped;
	char name[STORED_NAME_BYTES];

	if (!current || !is_selected(plan, current) || (plan->job->kind == JOB_DELETE && stored_is_version(current)))
		return;
	/* plan_repair would make this one current. */
	swapped = plan_find_beside(plan, STORED_SWAP);
	if (swapped)
		plan_rename_archived(plan, swapped, name);
	if (current->state != STORED_EMPTY || current->has_displaced)
		plan_rename_archived(plan, current, name);
}

static bool is_snapshots_name_taken(const struct store_plan *plan, const char *name)
{
	const struct inventory *inventory = &plan->survey->inventory;

	for (size_t i = 0; i < inventory->count; i++)
		if (inventory->items[i]->kind == STORED_SNAPSHOTS && strcmp(inventory->items[i]->name, name) == 0)
			return true;
	for (size_t i = 0; i < plan->count; i++)
		if (strcmp(plan->steps[i].target, name) == 0)
			return true;
	return false;
}

/* Leaves the snapshot= files of common steps to the archived branch that shares most of them and is not deleted. */
static void snapshots_hand_over(struct store_plan *plan, const struct stored_directory *directory)
{
	struct plan_step step = {.last_step = 0};
	uint64_t time_s = plan->job->wall_us / 1000000;
	char name[STORED_NAME_BYTES];
	struct run_list runs;

	/* If the whole name goes, no branch is left to inherit. A prune takes the snapshots of all branches. */
	if (plan->job->kind != JOB_DELETE || plan->job->deletion.pruned_bytes > 0 || directory->state != STORED_KNOWN ||
	    directory->first_step == NO_STEP || !plan_runs_strictly(plan, &runs))
		return;
	for (const struct stored_run *run = runs.items; run < runs.items + runs.count; run++) {
		const struct stored_directory *heir = run->directory;
		uint64_t common;

		if (heir->state != STORED_KNOWN || heir->is_in_place || run->is_shadowed || is_selected(plan, heir))
			continue;
		common = run_list_common_step(&runs, heir->summary.run, directory->summary.run);
		if (common != NO_STEP && common >= directory->first_step && common > step.last_step &&
		    heir->summary.run.id != directory->summary.run.id)
			step = (struct plan_step){PLAN_MERGE, .run = heir->summary.run, .last_step = common};
	}
	run_list_finish(&runs);
	if (step.run.id == 0)
		return;
	do
		(void)snprintf(name, sizeof name, "%s.old-%" PRIu64, directory->summary.profiles[0], time_s++);
	while (is_snapshots_name_taken(plan, name));
	/* Deleting must work on a full disk, where the new directory cannot be made. */
	step.is_optional = true;
	plan_add(plan, step, directory->name, name);
}

static void selected_delete(struct store_plan *plan)
{
	const struct inventory *inventory = &plan->survey->inventory;
	char name[STORED_NAME_BYTES];

	place_vacate(plan);
	for (uint32_t pass = 0; pass < 3; pass++) {
		for (size_t i = 0; i < inventory->count; i++) {
			const struct stored_directory *at = inventory->items[i];
			/* A directory among the snapshot= files that cannot be read may well be somebody else's. */
			const struct plan_step snapshots = {PLAN_DELETE_SNAPSHOTS,
							    .is_optional = at->error == -EACCES || at->error == -EPERM};

			if (pass_of(at) != pass || !is_selected(plan, at))
				continue;
			if (pass == 0)
				snapshots_hand_over(plan, at);
			if (plan->error)
				return;
			strcpy(name, plan_name_after(plan, at));
			plan_add(plan, pass == 0 ? snapshots : (struct plan_step){.kind = PLAN_DELETE}, name, NULL);
		}
	}
}

void plan_remove(struct store_plan *plan)
{
	struct job_remove *remove = &plan->job->remove;

	if (!plan_knows(plan, STORED_CHECKPOINTS) || !plan_knows(plan, STORED_SNAPSHOTS) ||
	    (remove->run_id != 0 && !plan_check_owner(plan, remove->run_id, remove->is_first)))
		return;
	selected_delete(plan);
	remove->has_found = plan->count > 0;
}

void plan_delete(struct store_plan *plan)
{
	const struct inventory *expected = &plan->job->deletion.expected;

	for (size_t i = 0; i < expected->count; i++)
		(void)plan_find_like(plan, expected->items[i]);
	for (size_t i = 0; plan_is_complete(plan) && !plan->error && i < expected->count; i++) {
		const struct stored_directory *seen = expected->items[i], *now = plan_find_like(plan, seen);

		if (!plan_fail_unreadable(plan, now) &&
		    (!now || now->state != seen->state || now->summary.run.id != seen->summary.run.id ||
		     now->summary.version != seen->summary.version))
			plan->error = reason_set(&plan->reason, STATUS_EBUSY,
						 "'%s' has changed during the request: try again", seen->name);
	}
	if (plan_is_complete(plan) && !plan->error)
		selected_delete(plan);
}
