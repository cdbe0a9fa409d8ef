/*
 * Where a checkpoint is written, and what has to get out of its way. See plan.h.
 */
#include "daemon/core/store/plan_inner.h"

#include "daemon/core/model/average_id.h"

/* The run of the newest checkpoint that can be read, or 0. */
static uint64_t owner_of(const struct stored_directory *directory)
{
	uint64_t owner = directory->summary.run.id;

	for (size_t i = directory->checkpoint_count; owner == 0 && i-- > 0;)
		owner = directory->checkpoints[i].run_id;
	return owner;
}

bool plan_check_owner(struct store_plan *plan, uint64_t run_id, bool is_first)
{
	const struct stored_directory *there = plan_find(plan, plan->job->directory);
	const uint64_t owner = there ? owner_of(there) : 0;

	if (!there || there->checkpoint_count == 0 || owner == run_id)
		return true;
	/* Checkpoints that cannot be read count as the run's own if it has any on disk. */
	if (is_first ? average_id_replaces(run_id, owner) : owner == 0)
		return true;
	if (!plan_fail_unreadable(plan, there))
		plan->error =
			average_undecided(there->checkpoints[there->checkpoint_count - 1].name.step, &plan->reason);
	return false;
}

void plan_snapshots_check(struct store_plan *plan)
{
	(void)plan_check_owner(plan, plan->job->snapshots.run.id, plan->job->snapshots.is_first);
}

/*
 * Whether the newest checkpoint is one that the run wrote under an earlier id, before it abandoned steps. That is so
 * when all checkpoints under its present id were deleted or quarantined.
 */
static bool holds_ancestor(const struct stored_directory *there, const struct job_save *save)
{
	return there && there->state == STORED_KNOWN && !save->is_first && save->run.parent != 0 &&
	       there->summary.run.origin == save->run.origin && there->summary.step <= save->run.fork_step;
}

/*
 * Checkpoints of later versions are displaced: the daemon could not read them and continued from an earlier one, and
 * the next daemon would take them for the newest. One with the very same name stays until the new one takes its place.
 */
static void run_continue(struct store_plan *plan, const struct stored_directory *there)
{
	const struct job_save *save = &plan->job->save;

	for (size_t i = there ? there->checkpoint_count : 0; i-- > 0;) {
		const struct generation_name *name = &there->checkpoints[i].name;
		const bool is_same = name->version == save->name.version && name->step == save->name.step;

		if (save->is_former && is_same)
			return;
		if (!save->is_former && !is_same && name->version >= save->name.version)
			plan_add(plan, (struct plan_step){PLAN_DISPLACE, .checkpoint = *name}, there->name, NULL);
	}
	plan_add(plan, (struct plan_step){.kind = PLAN_WRITE}, plan->job->directory, NULL);
}

/* Writes into "MODEL%%new", so that what is being replaced stays in place until the checkpoint is complete. */
static void run_begin(struct store_plan *plan)
{
	const struct job_save *save = &plan->job->save;
	char name[STORED_NAME_BYTES];
	struct stored_directory staging;

	stored_name_write(plan->job->directory, STORED_STAGING, name);
	(void)stored_name_parse(name, &staging);
	plan_archive(plan, plan_find_like(plan, &staging), save->run.id);
	plan_add(plan, (struct plan_step){.kind = PLAN_WRITE}, staging.name, NULL);
	if (save->as == SAVE_ARCHIVED_RUN || save->is_beside)
		plan_rename_archived(plan, &staging, name);
	else
		plan_put_in_place(plan, staging.name, save->as == SAVE_CHECKPOINT ? 0 : save->run.id);
}

/* Whether the checkpoint begins a directory of its own, rather than joining those that are in place. */
static bool replaces(const struct stored_directory *there, const struct job_save *save)
{
	const uint64_t owner = there && save->as == SAVE_CHECKPOINT ? owner_of(there) : 0;

	return there && there->checkpoint_count > 0 && save->is_first &&
	       (owner == 0 || (owner != save->run.id && owner != save->run.parent));
}

void plan_save(struct store_plan *plan)
{
	const struct job_save *save = &plan->job->save;
	const struct stored_directory *there =
		save->as == SAVE_ARCHIVED_RUN || save->is_beside ? NULL : plan_find(plan, plan->job->directory);

	if (there && there->checkpoint_count == 0 && plan_fail_unreadable(plan, there))
		return;
	if (save->as == SAVE_CHECKPOINT && !holds_ancestor(there, save) &&
	    !plan_check_owner(plan, save->run.id, save->is_first))
		return;
	if (save->as == SAVE_ARCHIVED_RUN || save->is_beside || replaces(there, save))
		run_begin(plan);
	else
		run_continue(plan, there);
}
