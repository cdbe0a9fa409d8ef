/*
 * Notes what a name is, and makes it that again. See plan.h and lifecycle/undo.h.
 *
 * Branches of one run hand the files of their common steps to whichever of them becomes current. So an undo goes back
 * the way that the job came: each copy is restored and then its parent, which thereby gets its files back.
 */
#include "daemon/core/store/plan_inner.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "proto/util/array.h"

static const struct run_summary *summary_of(const struct stored_run *run)
{
	return &run->directory->summary;
}

static bool is_listed(const struct stored_run *run)
{
	return run->directory->state == STORED_KNOWN && !run->is_shadowed;
}

static const struct stored_run *run_find(const struct run_list *runs, uint64_t id)
{
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++)
		if (is_listed(run) && summary_of(run)->run.id == id)
			return run;
	return NULL;
}

static const struct noted_run *noted_find(const struct job_undo *undo, uint64_t id)
{
	for (size_t i = 0; i < undo->noted_count; i++)
		if (undo->noted[i].id == id)
			return &undo->noted[i];
	return NULL;
}

static const char *suffix_of(const struct stored_directory *directory)
{
	return directory->archived_s > 0 ? strrchr(directory->name, '%') + 1 : "";
}

/* ---- the note ---------------------------------------------------------------------------------------------------- */

static void runs_note(struct store_plan *plan, const struct run_list *runs)
{
	struct job_undo *undo = &plan->job->undo;

	undo->noted = calloc(runs->count, sizeof *undo->noted);
	if (!undo->noted) {
		plan_fail_memory(plan);
		return;
	}
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		struct noted_run *noted = &undo->noted[undo->noted_count];

		if (!is_listed(run))
			continue;
		*noted = (struct noted_run){.id = summary_of(run)->run.id, .version = summary_of(run)->version};
		(void)snprintf(noted->suffix, sizeof noted->suffix, "%s", suffix_of(run->directory));
		undo->noted_count++;
	}
	undo->step = summary_of(runs->items)->step;
}

void plan_undo_note(struct store_plan *plan)
{
	struct run_list runs;

	if (!plan_runs_strictly(plan, &runs))
		return;
	if (runs.count > 0 && runs.items[0].kind == RUN_CURRENT && is_listed(runs.items) &&
	    !summary_of(runs.items)->is_blank)
		runs_note(plan, &runs);
	run_list_finish(&runs);
}

void plan_undo_undone(struct store_plan *plan)
{
	const struct stored_directory *undone = plan_find_beside(plan, STORED_UNDONE);
	char name[STORED_NAME_BYTES];

	if (undone && undone->state == STORED_KNOWN && undone->summary.run.id == plan->job->undo.returning_id)
		plan_rename_archived(plan, undone, name);
	else if (undone)
		plan_add(plan, (struct plan_step){PLAN_DELETE, .is_optional = true}, undone->name, NULL);
}

void plan_undo_return(struct store_plan *plan)
{
	plan_restore_run(plan, plan->job->undo.returning_id, &plan->job->undo.step);
}

/* ---- what is to be done ------------------------------------------------------------------------------------------ */

static void task_add(struct store_plan *plan, struct undo_task task)
{
	struct job_undo *undo = &plan->job->undo;
	struct undo_task *tasks = array_grow(undo->tasks, undo->task_count, &undo->task_capacity, sizeof *tasks);

	if (!tasks) {
		plan_fail_memory(plan);
		return;
	}
	undo->tasks = tasks;
	tasks[undo->task_count++] = task;
}

static bool is_copy(const struct job_undo *undo, const struct stored_run *run)
{
	return run && is_listed(run) && !noted_find(undo, summary_of(run)->run.id);
}

/*
 * Whether the name has been trained since the note, which a crash or an earlier release has then left behind, or
 * somebody has deleted its run.
 */
static bool is_void(const struct job_undo *undo, const struct run_list *runs)
{
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		const struct noted_run *noted = noted_find(undo, summary_of(run)->run.id);

		if (is_listed(run) && !summary_of(run)->provisional &&
		    (!noted || summary_of(run)->version > noted->version))
			return true;
	}
	return !run_find(runs, undo->noted[0].id);
}

/* How many copies lie between a run and the noted one that it has forked from, itself included. */
static size_t depth_of(const struct job_undo *undo, const struct run_list *runs, const struct stored_run *run)
{
	size_t depth = 0;

	for (; depth < runs->count && is_copy(undo, run); depth++)
		run = run_find(runs, summary_of(run)->run.parent);
	return depth;
}

static void copy_tasks_add(struct store_plan *plan, const struct run_list *runs, const struct stored_run *copy)
{
	const struct job_undo *undo = &plan->job->undo;
	const struct run_identity *run = &summary_of(copy)->run;
	const bool has_parent = run_find(runs, run->parent) != NULL;
	const bool is_needed = undo->may_return && copy->kind == RUN_CURRENT;

	if (has_parent)
		task_add(plan, (struct undo_task){TASK_RESTORE, run->id});
	task_add(plan, (struct undo_task){TASK_RESTORE, has_parent ? run->parent : undo->noted[0].id});
	if (!summary_of(copy)->evaluated)
		task_add(plan, (struct undo_task){is_needed ? TASK_SET_ASIDE : TASK_DELETE, run->id});
}

/* Whether the job has had the run under the name. */
static bool was_used(const struct job_undo *undo, const struct stored_run *run)
{
	const struct noted_run *noted = is_listed(run) ? noted_find(undo, summary_of(run)->run.id) : NULL;

	return noted && (noted == undo->noted || strcmp(noted->suffix, suffix_of(run->directory)) != 0);
}

static void tasks_add(struct store_plan *plan, const struct run_list *runs)
{
	const struct job_undo *undo = &plan->job->undo;
	const struct run_identity *home = &summary_of(run_find(runs, undo->noted[0].id))->run;
	const struct stored_run *const end = runs->items + runs->count;
	size_t depth_max = 0;

	for (const struct stored_run *run = runs->items; run < end; run++)
		depth_max += is_copy(undo, run);
	for (size_t depth = depth_max; depth > 0; depth--)
		for (const struct stored_run *run = runs->items; run < end; run++)
			if (depth_of(undo, runs, run) == depth)
				copy_tasks_add(plan, runs, run);
	for (const struct stored_run *run = runs->items; run < end; run++) {
		if (!was_used(undo, run))
			continue;
		task_add(plan, (struct undo_task){TASK_TRIM, summary_of(run)->run.id});
		if (summary_of(run)->run.origin == home->origin && summary_of(run)->run.id != home->id)
			task_add(plan, (struct undo_task){TASK_RESTORE, summary_of(run)->run.id});
		task_add(plan, (struct undo_task){TASK_RESTORE, home->id});
	}
	/* The checkpoint that was the newest of a run may only now have come back from another branch. */
	for (const struct stored_run *run = runs->items; run < end; run++) {
		if (!was_used(undo, run))
			continue;
		task_add(plan, (struct undo_task){TASK_TRIM, summary_of(run)->run.id});
		task_add(plan, (struct undo_task){TASK_RENAME, summary_of(run)->run.id});
	}
	task_add(plan, (struct undo_task){TASK_RESTORE, home->id});
}

void plan_undo_tasks(struct store_plan *plan)
{
	struct job_undo *undo = &plan->job->undo;
	struct run_list runs;

	if (!plan_runs_strictly(plan, &runs))
		return;
	for (size_t i = 0; i < runs.count && !run_find(&runs, undo->noted[0].id); i++)
		(void)plan_fail_unreadable(plan, runs.items[i].directory);
	if (!plan->error && is_void(undo, &runs))
		undo->noted_count = 0;
	else if (!plan->error)
		tasks_add(plan, &runs);
	run_list_finish(&runs);
}

/* ---- doing it ---------------------------------------------------------------------------------------------------- */

static void copy_delete(struct store_plan *plan, const struct run_list *runs, const struct stored_run *copy,
			bool sets_aside)
{
	const struct inventory *inventory = &plan->survey->inventory;
	bool *goes = calloc(runs->count, sizeof *goes), *selected = calloc(inventory->count, sizeof *selected);
	char undone[STORED_NAME_BYTES];

	if (goes && selected) {
		goes[copy - runs->items] = true;
		plan_select(inventory, runs, goes, selected);
	} else {
		plan_fail_memory(plan);
	}
	for (size_t i = 0; goes && selected && i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];
		const enum plan_action kind = at->kind == STORED_SNAPSHOTS ? PLAN_DELETE_SNAPSHOTS : PLAN_DELETE;

		/* A copy writes no snapshot= files. If it still has some, they are another run's. */
		if (selected[i] && at != copy->directory && (kind == PLAN_DELETE || at->first_step == NO_STEP))
			plan_add(plan, (struct plan_step){kind, .is_optional = true}, at->name, NULL);
	}
	stored_name_write(plan->job->directory, STORED_UNDONE, undone);
	plan_add(plan, (struct plan_step){sets_aside ? PLAN_RENAME : PLAN_DELETE, .is_optional = true},
		 copy->directory->name, undone);
	free(goes);
	free(selected);
}

/* Other processes may have scored the run meanwhile. Their scores stay. */
static void trim(struct store_plan *plan, const struct stored_directory *directory, uint64_t version)
{
	struct plan_step rescore = {PLAN_RESCORE, .checkpoint = {directory->summary.step, directory->summary.version}};

	for (size_t i = 0; i < directory->checkpoint_count; i++)
		if (directory->checkpoints[i].name.version == version)
			rescore.heir = directory->checkpoints[i].name;
	if (rescore.heir.version == 0 || directory->summary.version <= version)
		return;
	plan_add(plan, rescore, directory->name, NULL);
	/* The newest goes last, because it shows that the run is provisional. */
	for (size_t i = 0; i < directory->checkpoint_count; i++) {
		const struct stored_checkpoint *at = &directory->checkpoints[i];

		if (at->name.version > version && !at->is_marked)
			plan_add(plan, (struct plan_step){PLAN_THIN, .checkpoint = at->name}, directory->name, NULL);
	}
}

static void rename_back(struct store_plan *plan, const struct stored_directory *directory, const char *suffix)
{
	char name[STORED_NAME_BYTES];

	stored_name_write(directory->name, suffix, name);
	if (suffix[0] && !directory->is_in_place && !plan_find(plan, name))
		plan_add(plan, (struct plan_step){PLAN_RENAME, .is_optional = true}, directory->name, name);
}

void plan_undo_task(struct store_plan *plan)
{
	struct job_undo *undo = &plan->job->undo;
	const struct undo_task *task = &undo->tasks[undo->task_index];
	const struct noted_run *noted = noted_find(undo, task->run_id);
	const struct stored_run *run;
	struct run_list runs;

	if (!plan_runs_strictly(plan, &runs))
		return;
	run = run_find(&runs, task->run_id);
	/* A copy without an update is deleted as soon as another run takes its place. */
	if (!run && (!noted || task->kind != TASK_RESTORE)) {
		run_list_finish(&runs);
		return;
	}
	switch (task->kind) {
	case TASK_RESTORE:
		plan_restore_run(plan, task->run_id, &undo->step);
		break;
	case TASK_DELETE:
	case TASK_SET_ASIDE:
		copy_delete(plan, &runs, run, task->kind == TASK_SET_ASIDE);
		break;
	case TASK_TRIM:
		trim(plan, run->directory, noted->version);
		break;
	case TASK_RENAME:
		rename_back(plan, run->directory, noted->suffix);
		break;
	}
	run_list_finish(&runs);
}
