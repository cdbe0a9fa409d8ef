/*
 * What all planners share. See plan.h and plan_inner.h.
 */
#include "daemon/core/store/plan.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/store/plan_inner.h"
#include "proto/util/array.h"

bool plan_is_complete(const struct store_plan *plan)
{
	return plan->wants_inspected.count == 0 && !plan->wants_listed[STORED_CHECKPOINTS] &&
	       !plan->wants_listed[STORED_SNAPSHOTS];
}

void plan_finish(struct store_plan *plan)
{
	inventory_finish(&plan->wants_inspected);
	free(plan->steps);
}

void plan_fail_memory(struct store_plan *plan)
{
	plan->error = reason_set(&plan->reason, -ENOMEM, "%s", status_text(-ENOMEM));
}

bool plan_fail_unreadable(struct store_plan *plan, const struct stored_directory *directory)
{
	if (directory && directory->error)
		plan->error = reason_set(&plan->reason, directory->error, "%s", plan->survey->failure.text);
	return directory && directory->error;
}

/* ---- the survey -------------------------------------------------------------------------------------------------- */

const struct stored_directory *plan_find_like(struct store_plan *plan, const struct stored_directory *key)
{
	const struct inventory *inventory = &plan->survey->inventory;
	const size_t index = inventory_find(inventory, key);
	const struct stored_directory *found = index == SIZE_MAX ? NULL : inventory->items[index];

	if (found && found->state != STORED_LISTED)
		return found->state == STORED_GONE ? NULL : found;
	if ((found || !plan->survey->is_listed[key->kind]) && !inventory_put_name(&plan->wants_inspected, key))
		plan_fail_memory(plan);
	return NULL;
}

const struct stored_directory *plan_find(struct store_plan *plan, const char *name)
{
	struct stored_directory key;

	return stored_name_parse(name, &key) ? plan_find_like(plan, &key) : NULL;
}

const struct stored_directory *plan_find_beside(struct store_plan *plan, const char *suffix)
{
	char name[STORED_NAME_BYTES];

	stored_name_write(plan->job->directory, suffix, name);
	return plan_find(plan, name);
}

bool plan_knows(struct store_plan *plan, enum stored_kind kind)
{
	const struct inventory *inventory = &plan->survey->inventory;

	plan->wants_listed[kind] = !plan->survey->is_listed[kind];
	for (size_t i = 0; i < inventory->count; i++)
		if (inventory->items[i]->kind == kind && inventory->items[i]->state == STORED_LISTED)
			(void)plan_find_like(plan, inventory->items[i]);
	return plan_is_complete(plan) && !plan->error;
}

bool plan_runs(struct store_plan *plan, struct run_list *ret_runs)
{
	if (!plan_knows(plan, STORED_CHECKPOINTS) || !plan_knows(plan, STORED_SNAPSHOTS))
		return false;
	if (run_list_make(&plan->survey->inventory, plan->job->name, NULL, ret_runs) != 0)
		plan_fail_memory(plan);
	return !plan->error;
}

bool plan_runs_strictly(struct store_plan *plan, struct run_list *ret_runs)
{
	const struct inventory *inventory = &plan->survey->inventory;

	if (!plan_knows(plan, STORED_CHECKPOINTS) || !plan_knows(plan, STORED_SNAPSHOTS))
		return false;
	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->error != -EACCES && at->error != -EPERM && plan_fail_unreadable(plan, at))
			return false;
	}
	return plan_runs(plan, ret_runs);
}

/* ---- steps ------------------------------------------------------------------------------------------------------- */

void plan_add(struct store_plan *plan, struct plan_step step, const char *directory, const char *target)
{
	struct plan_step *steps = array_grow(plan->steps, plan->count, &plan->capacity, sizeof *steps);

	if (!steps) {
		plan_fail_memory(plan);
		return;
	}
	strcpy(step.directory, directory);
	strcpy(step.target, target ? target : "");
	plan->steps = steps;
	steps[plan->count++] = step;
}

const char *plan_name_after(const struct store_plan *plan, const struct stored_directory *directory)
{
	for (size_t i = 0; directory->kind == STORED_CHECKPOINTS && i < plan->count; i++)
		if (plan->steps[i].kind == PLAN_RENAME && strcmp(plan->steps[i].directory, directory->name) == 0)
			return plan->steps[i].target;
	return directory->name;
}

struct stamp {
	uint64_t archived_s, sequence;
};

static void stamp_pass(struct stamp *stamp, const char *model, const struct stored_directory *other)
{
	if (other->kind == STORED_CHECKPOINTS && strcmp(other->model, model) == 0 &&
	    (other->archived_s > stamp->archived_s ||
	     (other->archived_s == stamp->archived_s && other->sequence >= stamp->sequence)))
		*stamp = (struct stamp){other->archived_s, other->sequence + 1};
}

/* A name that sorts after all others of the model, on disk and in the plan, even if the clock was set back. */
static void archived_name_write(struct store_plan *plan, const struct stored_directory *directory,
				char ret_name[STORED_NAME_BYTES])
{
	const struct inventory *inventory = &plan->survey->inventory;
	struct stamp stamp = {plan->job->wall_us / 1000000, 1};
	struct stored_directory planned;
	char suffix[48];

	plan->wants_listed[STORED_CHECKPOINTS] = !plan->survey->is_listed[STORED_CHECKPOINTS];
	for (size_t i = 0; i < inventory->count; i++)
		stamp_pass(&stamp, directory->model, inventory->items[i]);
	for (size_t i = 0; i < plan->count; i++)
		if (stored_name_parse(plan->steps[i].target, &planned))
			stamp_pass(&stamp, directory->model, &planned);
	if (stamp.sequence > 1)
		snprintf(suffix, sizeof suffix, "old-%" PRIu64 "-%" PRIu64, stamp.archived_s, stamp.sequence);
	else
		snprintf(suffix, sizeof suffix, "old-%" PRIu64, stamp.archived_s);
	stored_name_write(directory->name, suffix, ret_name);
}

void plan_rename_archived(struct store_plan *plan, const struct stored_directory *directory,
			  char ret_name[STORED_NAME_BYTES])
{
	archived_name_write(plan, directory, ret_name);
	plan_add(plan, (struct plan_step){.kind = PLAN_RENAME}, directory->name, ret_name);
}

static bool is_worthless(const struct stored_directory *directory, uint64_t replacer)
{
	if (directory->state == STORED_KNOWN)
		return directory->summary.is_blank || directory->summary.run.id == replacer;
	return directory->state == STORED_EMPTY && !directory->has_displaced;
}

void plan_archive(struct store_plan *plan, const struct stored_directory *directory, uint64_t replacer)
{
	char archived[STORED_NAME_BYTES];

	if (!directory || plan_name_after(plan, directory) != directory->name)
		return;
	archived_name_write(plan, directory, archived);
	plan_add(plan, (struct plan_step){.kind = is_worthless(directory, replacer) ? PLAN_DISCARD : PLAN_RENAME},
		 directory->name, archived);
}

void plan_identify(struct store_plan *plan, const struct stored_directory *directory)
{
	const struct run_summary *summary = &directory->summary;
	const struct plan_step step = {PLAN_IDENTIFY, .checkpoint = {summary->step, summary->version},
				       .run = summary->run};

	if (summary->lacks_id)
		plan_add(plan, step, directory->name, NULL);
}

void plan_put_in_place(struct store_plan *plan, const char *name, uint64_t replacer)
{
	char place[STORED_NAME_BYTES], swap[STORED_NAME_BYTES], archived[STORED_NAME_BYTES];
	const struct stored_directory *there;
	struct stored_directory source;

	(void)stored_name_parse(name, &source);
	stored_name_write(name, NULL, place);
	stored_name_write(name, STORED_SWAP, swap);
	there = plan_find(plan, place);
	/* A crash after an exchange would leave a blank run under the source's name, and so among the archived ones. */
	if (!there || (source.archived_s > 0 && is_worthless(there, 0))) {
		plan_archive(plan, there, 0);
		plan_add(plan, (struct plan_step){.kind = PLAN_RENAME}, name, place);
		return;
	}
	plan_archive(plan, plan_find(plan, swap), 0);
	plan_identify(plan, there);
	plan_add(plan, (struct plan_step){.kind = PLAN_EXCHANGE}, name, place);
	/* What was in place has the source's name now, and may keep it if that is an archived one. */
	if (source.archived_s > 0)
		return;
	archived_name_write(plan, there, archived);
	plan_add(plan,
		 (struct plan_step){is_worthless(there, replacer) ? PLAN_DISCARD : PLAN_RENAME, .is_optional = true},
		 name, archived);
}

void plan_exchange_by_renames(const struct plan_step *exchange, struct plan_step ret_steps[3])
{
	char swap[STORED_NAME_BYTES];
	const char *const names[] = {swap, exchange->target, exchange->directory, swap};

	stored_name_write(exchange->target, STORED_SWAP, swap);
	for (size_t i = 0; i < 3; i++) {
		ret_steps[i] = (struct plan_step){.kind = PLAN_RENAME};
		strcpy(ret_steps[i].directory, names[i + 1]);
		strcpy(ret_steps[i].target, names[i]);
	}
}

void plan_repair(struct store_plan *plan)
{
	const struct job_scan *scan = &plan->job->scan;
	char place[STORED_NAME_BYTES], swap[STORED_NAME_BYTES];

	for (size_t i = 0; i < scan->count; i++) {
		bool is_missing;

		stored_name_write(scan->names[i], NULL, place);
		stored_name_write(place, STORED_SWAP, swap);
		is_missing = strcmp(scan->names[i], swap) == 0;
		for (size_t k = 0; is_missing && k < scan->count; k++)
			is_missing = strcmp(scan->names[k], place) != 0;
		if (is_missing)
			plan_add(plan, (struct plan_step){PLAN_RENAME, .is_optional = true}, swap, place);
	}
}

void plan_repair_name(struct store_plan *plan)
{
	const struct inventory *listed = &plan->job->claim.listed;
	char place[STORED_NAME_BYTES], swap[STORED_NAME_BYTES];

	for (size_t i = 0; i < listed->count; i++) {
		const struct stored_directory *at = listed->items[i];

		stored_name_write(at->name, NULL, place);
		stored_name_write(place, STORED_SWAP, swap);
		if (strcmp(at->name, swap) == 0 && !inventory_in_place(listed, at->model))
			plan_add(plan, (struct plan_step){PLAN_RENAME, .is_optional = true}, swap, place);
	}
}
