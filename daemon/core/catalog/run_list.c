/*
 * Sorts a name's directories into runs. See run_list.h.
 */
#include "daemon/core/catalog/run_list.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/average_id.h"

static int number_compare(uint64_t a, uint64_t b)
{
	return (a > b) - (a < b);
}

static const struct run_summary *summary_of(const struct stored_run *run)
{
	return &run->directory->summary;
}

/* ---- order and kinds --------------------------------------------------------------------------------------------- */

/* A directory without a time in its name was in use more recently than any with one. */
static uint64_t recency(const struct stored_directory *directory)
{
	return directory->is_in_place ? UINT64_MAX : directory->archived_s ? directory->archived_s : UINT64_MAX - 1;
}

static int newest_first(const void *a, const void *b)
{
	const struct stored_directory *left = ((const struct stored_run *)a)->directory, *right = ((const struct stored_run *)b)->directory;
	const int order = number_compare(recency(right), recency(left));

	return order ? order : number_compare(right->sequence, left->sequence);
}

static int by_origin(const void *a, const void *b)
{
	const int order = number_compare(summary_of(a)->run.origin, summary_of(b)->run.origin);

	return order ? order : newest_first(a, b);
}

/* The runs must still be in the order of the inventory. */
static void shadowed_mark(struct run_list *runs, const struct run_identity *resident)
{
	for (size_t i = 0; i < runs->count; i++) {
		const struct stored_directory *at = runs->items[i].directory;
		/* A crash has left its first checkpoint staged, and the run goes on in memory. */
		const bool is_resident = resident && at->archived_s == 0 && at->summary.run.id == resident->id;

		runs->items[i].is_shadowed = at->state == STORED_KNOWN && !at->is_in_place &&
		                             (is_resident || (i > 0 && at->summary.run.id == summary_of(&runs->items[i - 1])->run.id));
	}
}

static void kinds_set(struct run_list *runs, const struct run_identity *resident)
{
	const struct stored_run *newer = NULL; /* the last one before this run that is listed */

	qsort(runs->items, runs->count, sizeof *runs->items, by_origin);
	for (size_t i = 0; i < runs->count; i++) {
		struct stored_run *run = &runs->items[i];
		const struct run_identity *identity = &summary_of(run)->run;
		const bool is_known = run->directory->state == STORED_KNOWN;
		const bool is_replaced = resident && is_known && resident->id != identity->id &&
		                         average_id_replaces(resident->id, identity->id);
		/* A branch that went back to step 0 and was then replaced is about to be deleted. */
		const bool has_newer = newer && summary_of(newer)->run.origin == identity->origin &&
				       !(newer->kind == RUN_ARCHIVED && summary_of(newer)->is_blank);
		const bool is_continued = has_newer || (resident && resident->origin == identity->origin);

		run->kind = run->directory->is_in_place && !is_replaced ? RUN_CURRENT
		            : is_known && is_continued                  ? RUN_ABANDONED
		                                                        : RUN_ARCHIVED;
		if (!run->is_shadowed)
			newer = run;
	}
	qsort(runs->items, runs->count, sizeof *runs->items, newest_first);
}

/*
 * Marks abandoned steps while they reach further than any other run: somebody may have resumed a finished run from an early
 * checkpoint by mistake.
 */
static void longest_mark(struct run_list *runs)
{
	struct stored_run *overall = NULL;

	for (struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		if (summary_of(run)->unnamed || summary_of(run)->handed_over)
			continue;
		if (!overall || summary_of(run)->updates > summary_of(overall)->updates)
			overall = run;
	}
	if (overall && overall->kind == RUN_ABANDONED)
		overall->is_longest = true;
}

/* ---- owners ------------------------------------------------------------------------------------------------------ */

static bool has_runs(const struct inventory *inventory, const char *model)
{
	for (size_t i = inventory_seek(inventory, model, 0); i < inventory->count && strcmp(inventory->items[i]->model, model) == 0; i++)
		if (inventory->items[i]->kind == STORED_CHECKPOINTS)
			return true;
	return false;
}

bool run_list_own_version(const struct inventory *inventory, const struct stored_directory *directory)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	return stored_is_version(directory) && version_name_parse(directory->model, model, &step) && has_runs(inventory, model);
}

static bool is_version_of(const struct stored_directory *directory, const char *model)
{
	char of[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	return stored_is_version(directory) && version_name_parse(directory->model, of, &step) && strcmp(of, model) == 0;
}

bool run_list_may_keep(const struct stored_directory *run, const struct stored_directory *directory)
{
	if (run->kind != STORED_CHECKPOINTS || run->is_for_undo || !is_version_of(directory, run->model) ||
	    (run->state != STORED_LISTED && run->state != STORED_UNREADABLE))
		return false;
	/* Otherwise one damaged run would keep all that later ones write, for ever. */
	return run->archived_s == 0 || directory->summary.published_us / 1000000 <= run->archived_s;
}

/* The index of the run's directory of checkpoints. */
static size_t index_of(const struct inventory *inventory, const struct stored_run *run)
{
	size_t index = inventory_seek(inventory, run->directory->model, summary_of(run)->run.id);

	while (inventory->items[index] != run->directory)
		index++;
	return index;
}

static const struct stored_run *run_by_id(const struct inventory *inventory, const struct run_list *runs, const char *model, uint64_t id)
{
	for (size_t i = inventory_seek(inventory, model, id); i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (at->summary.run.id != id || strcmp(at->model, model) != 0)
			break;
		if (at->kind == STORED_CHECKPOINTS)
			return runs->owners[i].run;
	}
	return NULL;
}

static uint64_t snapshot_step(const struct stored_run *run, const char *profile)
{
	for (uint32_t p = 0; p < summary_of(run)->profile_count; p++)
		if (strcmp(summary_of(run)->profiles[p], profile) == 0)
			return summary_of(run)->snapshot_steps[p];
	return NO_STEP;
}

/*
 * Earlier releases did not label snapshot= files. Those in place are of the latest run that has written any. Those that were moved
 * are of the last archived run before the move that ended with the same file.
 */
static const struct stored_run *unlabeled_owner(const struct run_list *runs, const struct stored_directory *snapshots)
{
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		const uint64_t step = snapshot_step(run, snapshots->summary.profiles[0]);

		if (snapshots->is_in_place ? step != NO_STEP
		                           : run->kind != RUN_CURRENT && step == snapshots->summary.step &&
		                                     summary_of(run)->published_us / 1000000 <= snapshots->archived_s)
			return run;
	}
	return snapshots->is_in_place && runs->count > 0 && runs->items[0].kind == RUN_CURRENT ? runs->items : NULL;
}

/*
 * A resume labels the snapshot= files that it keeps before its branch has a checkpoint. If another run replaced the
 * branch before it got one, they are still those of its parent.
 */
static const struct stored_run *labeled_owner(const struct inventory *inventory, const struct run_list *runs,
					      const char *model, const struct stored_directory *directory)
{
	const struct run_identity *label = &directory->summary.run;
	const struct stored_run *owner = run_by_id(inventory, runs, model, label->id);

	if (!owner && directory->kind == STORED_SNAPSHOTS && !directory->is_in_place && label->parent != 0 &&
	    directory->summary.step <= label->fork_step)
		return run_by_id(inventory, runs, model, label->parent);
	return owner;
}

static void owners_set(const struct inventory *inventory, const char *model, struct run_list *runs)
{
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		runs->owners[index_of(inventory, run)].run = run;
		for (size_t k = 0; k < summary_of(run)->kept_count; k++) {
			const size_t index = inventory_version(inventory, model, &summary_of(run)->run, &summary_of(run)->kept[k]);

			if (index != SIZE_MAX && runs->owners[index].keeper_count++ == 0)
				runs->owners[index].run = run;
		}
	}
	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];
		const bool is_snapshots = at->kind == STORED_SNAPSHOTS && strcmp(at->model, model) == 0;
		const struct stored_run **owner = &runs->owners[i].run;

		if (!*owner && !is_snapshots && !is_version_of(at, model))
			continue;
		if (!*owner)
			*owner = at->summary.run.id ? labeled_owner(inventory, runs, model, at) : unlabeled_owner(runs, at);
		runs->bytes += at->bytes;
		if (*owner) {
			runs->items[*owner - runs->items].bytes += at->bytes;
			runs->items[*owner - runs->items].marked_bytes += at->marked_bytes;
		}
	}
}

/* A checkpoint shares its files with the scored version of its step, so they count only there. */
static void links_subtract(const struct inventory *inventory, struct run_list *runs)
{
	for (struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		for (size_t c = 0; c < run->directory->checkpoint_count; c++) {
			const struct stored_checkpoint *at = &run->directory->checkpoints[c];

			if (inventory_twin(inventory, run->directory, at) != SIZE_MAX && run->bytes >= at->linked_bytes) {
				run->bytes -= at->linked_bytes;
				runs->bytes -= at->linked_bytes;
			}
		}
	}
}

/* ---- the list ---------------------------------------------------------------------------------------------------- */

int run_list_make(const struct inventory *inventory, const char *model, const struct run_identity *resident, struct run_list *ret_runs)
{
	const size_t first = inventory_seek(inventory, model, 0), end = inventory_end(inventory, model);
	struct run_list runs = {
		.items = calloc(end - first + 1, sizeof *runs.items),
		.owners = calloc(inventory->count + 1, sizeof *runs.owners),
	};

	if (!runs.items || !runs.owners) {
		run_list_finish(&runs);
		return -ENOMEM;
	}
	for (size_t i = first; i < end; i++)
		if (inventory->items[i]->kind == STORED_CHECKPOINTS && !inventory->items[i]->is_for_undo &&
		    !run_list_own_version(inventory, inventory->items[i]))
			runs.items[runs.count++].directory = inventory->items[i];
	shadowed_mark(&runs, resident);
	kinds_set(&runs, resident);
	longest_mark(&runs);
	owners_set(inventory, model, &runs);
	links_subtract(inventory, &runs);
	*ret_runs = runs;
	return 0;
}

void run_list_finish(struct run_list *runs)
{
	free(runs->items);
	free(runs->owners);
	*runs = (struct run_list){ .items = NULL };
}

const struct stored_run *run_list_find_archived(const struct run_list *runs, uint64_t id)
{
	for (const struct stored_run *run = runs->items; run < runs->items + runs->count; run++) {
		/* A blank run that was replaced is deleted with the next checkpoint. */
		if (run->kind == RUN_CURRENT || run->is_shadowed || run->directory->state != STORED_KNOWN ||
		    (run->directory->is_in_place && summary_of(run)->is_blank))
			continue;
		if (id == 0 || summary_of(run)->run.id == id)
			return run;
	}
	return NULL;
}

static const struct run_summary *summary_find(const struct run_list *runs, uint64_t id)
{
	for (size_t i = 0; runs && i < runs->count; i++)
		if (summary_of(&runs->items[i])->run.id == id && !runs->items[i].is_shadowed)
			return summary_of(&runs->items[i]);
	return NULL;
}

/* Replaces a run by its parent, and lowers *step to the last one that they share. False: it has no parent. */
static bool ascend(const struct run_list *runs, struct run_identity *run, uint64_t *step)
{
	const struct run_summary *parent = summary_find(runs, run->parent);

	if (run->parent == 0)
		return false;
	if (run->fork_step < *step)
		*step = run->fork_step;
	*run = parent ? parent->run : (struct run_identity){.id = run->parent};
	return true;
}

/* Earlier releases have recorded only each run's parent. */
static uint64_t common_step_of_parents(const struct run_list *runs, struct run_identity one, struct run_identity other)
{
	enum { DEPTH_MAX = 64 }; /* also ends a circle in forged manifests */
	uint64_t one_step = NO_STEP;

	for (uint32_t up = 0; up < DEPTH_MAX; up++) {
		struct run_identity ancestor = other;
		uint64_t step = one_step;

		for (uint32_t i = 0; i < DEPTH_MAX && ancestor.id != one.id && ascend(runs, &ancestor, &step); i++)
			;
		if (ancestor.id == one.id)
			return step;
		if (!ascend(runs, &one, &one_step))
			break;
	}
	return NO_STEP;
}

/* A lineage that was made up for an earlier release's run does not know where its first branch began. */
static bool has_lineage(const struct run_summary *run)
{
	return run && run->lineage.count > 0 && run->lineage.branches[0].first_step != NO_STEP;
}

uint64_t run_list_common_step(const struct run_list *runs, struct run_identity one, struct run_identity other)
{
	const struct run_summary *left = summary_find(runs, one.id), *right = summary_find(runs, other.id);
	uint64_t step = NO_STEP;

	if (has_lineage(left) && has_lineage(right) && left->run.origin == right->run.origin)
		step = lineage_shared(&left->lineage, &right->lineage,
				      left->step < right->step ? left->step : right->step);
	return step != NO_STEP ? step : common_step_of_parents(runs, one, other);
}
