/*
 * See prune.h.
 */
#include "daemon/core/store/prune.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/cleanup.h"
#include "daemon/core/store/job.h"

/* Whether the run in memory may still change what is in its directory. */
static bool is_active(const struct model *model)
{
	return model && (!model_is_available(model) || model_has_trainer(model) || model_is_forking(model) ||
			 model_is_updating(model) || on_disk_busy(model));
}

static bool is_prunable(const struct service *service, const struct prune *prune, const struct stored_run *run)
{
	const struct stored_directory *directory = run->directory;

	if (directory->state != STORED_KNOWN || catalog_undo_note(service, prune->name) ||
	    catalog_holder(service, prune->name))
		return false;
	if (prune->owner && !owner_equal(prune->owner, &directory->summary.owner))
		return false;
	return directory->archived_s > 0 || !is_active(service_find(service, prune->name, strlen(prune->name)));
}

static bool is_spare_checkpoint(const struct stored_directory *run, const struct stored_checkpoint *checkpoint)
{
	/* After a kill, the newest step that all nodes have may be any of a shard's checkpoints. */
	if (run->summary.is_shard && !run->summary.closed)
		return false;
	return checkpoint->name.version < run->summary.version && !checkpoint->is_marked &&
	       !run_summary_is_best(&run->summary, &checkpoint->name);
}

/* Whether something other than the runs' manifests has a use for a version. */
static bool is_in_use(const struct service *service, const struct prune *prune, const struct run_list *runs,
		      const struct stored_directory *version)
{
	const struct model *model = service_find(service, prune->name, strlen(prune->name));
	const uint64_t step = version->summary.step;

	for (size_t r = 0; r < runs->count; r++)
		if (run_list_may_keep(runs->items[r].directory, version))
			return true;
	if (model && scores_keep(model->facts.scores, step))
		return is_active(model) || scores_have_best(model->facts.scores, step);
	return false;
}

/* Whether a directory is the second copy of a version, which a crash has left while the version was being replaced. */
static bool is_duplicate(const struct inventory *inventory, const struct stored_directory *at)
{
	const struct stored_directory *there;

	if (!stored_is_version(at) || at->is_in_place || at->archived_s > 0)
		return false;
	there = inventory_in_place(inventory, at->model);
	return there && stored_is_version(there) && there->summary.run.id == at->summary.run.id &&
	       there->summary.published_us == at->summary.published_us;
}

/* Returns for each directory of the inventory whether it is a spare version or has snapshots that may go, or NULL. */
static bool *spares_find(const struct service *service, const struct run_list *runs, const struct prune *prune)
{
	const struct inventory *inventory = catalog_inventory(service, prune->name);
	bool *is_spare = calloc(inventory->count + 1, sizeof(*is_spare));

	for (size_t i = 0; is_spare && runs->count > 0 && i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];
		const struct ownership *owner = &runs->owners[i];

		is_spare[i] = owner->run && at->marked_bytes == 0 && is_prunable(service, prune, owner->run) &&
			      (at->kind == STORED_SNAPSHOTS || is_duplicate(inventory, at) ||
			       (owner->keeper_count > 0 && !is_in_use(service, prune, runs, at)));
	}
	for (size_t r = 0; is_spare && r < runs->count; r++) {
		const struct run_summary *run = &runs->items[r].directory->summary;
		const bool keeps_all = !is_prunable(service, prune, &runs->items[r]);

		for (size_t k = 0; k < run->kept_count; k++) {
			const size_t index = inventory_version(inventory, prune->name, &run->run, &run->kept[k]);

			if (index != SIZE_MAX && (keeps_all || run->kept[k].is_best || run->kept[k].step > run->step))
				is_spare[index] = false;
		}
	}
	return is_spare;
}

/* Whether a checkpoint that stays shares its files with a version, by the version's index in the inventory. */
static bool has_twin(const struct service *service, const struct run_list *runs, const struct prune *prune,
		     size_t index)
{
	const struct inventory *inventory = catalog_inventory(service, prune->name);

	for (size_t r = 0; r < runs->count; r++) {
		const struct stored_directory *run = runs->items[r].directory;

		for (size_t c = 0; c < run->checkpoint_count; c++) {
			const struct stored_checkpoint *at = &run->checkpoints[c];

			if (at->name.step == inventory->items[index]->summary.step &&
			    inventory_twin(inventory, run, at) == index &&
			    !(is_spare_checkpoint(run, at) && is_prunable(service, prune, &runs->items[r])))
				return true;
		}
	}
	return false;
}

/* Whether a version that stays is written again without its padding. */
static bool is_compactable(const struct service *service, const struct run_list *runs, const struct prune *prune,
			   size_t index)
{
	const struct inventory *inventory = catalog_inventory(service, prune->name);
	const struct stored_directory *at = inventory->items[index];
	const struct stored_run *run = runs->count > 0 ? runs->owners[index].run : NULL;

	if (at->padding_bytes == 0 || at->marked_bytes > 0 || !at->is_in_place || !run)
		return false;
	/* A load has taken sizes and checksums from the present manifest, and a model in memory relies on them. */
	if (load_note_is_reading(service, at->model) || service_find(service, at->model, strlen(at->model)))
		return false;
	/* The write would clear a duplicate away, and the deletion that expects it would fail. */
	for (size_t i = inventory_seek(inventory, at->model, 0); i < inventory_end(inventory, at->model); i++)
		if (is_duplicate(inventory, inventory->items[i]))
			return false;
	return is_prunable(service, prune, run) && !has_twin(service, runs, prune, index);
}

static void compacted(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)now;
	(void)model;
	if (job->status != 0)
		service_event(service, EVENT_WARNING, job->base, job->status, "%s: could not be made smaller: %s",
			      job->name, store_job_message(job));
}

static void compact_submit(struct call *call, const struct stored_directory *version)
{
	struct store_job *job = store_job_create(JOB_SAVE, version->model, NULL);

	if (!job)
		return;
	job->save.as = SAVE_COMPACT;
	job->save.name = version->checkpoints[0].name;
	job->save.run = version->summary.run;
	job->save.is_first = true;
	job->done = compacted;
	store_submit(call->service, call->now, job);
}

int prune_measure(const struct service *service, const struct run_list *runs, struct prune *prune)
{
	const struct inventory *inventory = catalog_inventory(service, prune->name);
	bool *is_spare = spares_find(service, runs, prune);

	if (!is_spare)
		return -ENOMEM;
	prune->bytes = prune->snapshot_bytes = 0;
	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		*(at->kind == STORED_SNAPSHOTS ? &prune->snapshot_bytes : &prune->bytes) += is_spare[i] ? at->bytes : 0;
		prune->bytes += !is_spare[i] && is_compactable(service, runs, prune, i) ? at->padding_bytes : 0;
	}
	for (size_t r = 0; r < runs->count; r++) {
		const struct stored_directory *run = runs->items[r].directory;

		for (size_t c = 0; c < run->checkpoint_count; c++) {
			const struct stored_checkpoint *at = &run->checkpoints[c];
			const bool goes = is_spare_checkpoint(run, at) && is_prunable(service, prune, &runs->items[r]);
			const size_t twin = inventory_twin(inventory, run, at);

			prune->bytes += goes ? at->bytes : 0;
			/* Shared files are freed once, and only with their last name. */
			if (twin != SIZE_MAX && (goes || is_spare[twin]) && prune->bytes >= at->linked_bytes)
				prune->bytes -= at->linked_bytes;
		}
	}
	free(is_spare);
	return 0;
}

uint64_t prune_bytes(const struct prune *prune)
{
	return prune->bytes + (prune->takes_snapshots ? prune->snapshot_bytes : 0);
}

int prune_submit(struct call *call, const struct run_list *runs, const struct prune *prune)
{
	const struct inventory *inventory = catalog_inventory(call->service, prune->name);
	bool *is_spare = spares_find(call->service, runs, prune);
	struct store_job *job = is_spare ? store_job_create(JOB_DELETE, prune->name, NULL) : NULL;

	for (size_t i = 0; job && i < inventory->count; i++) {
		const bool goes =
			is_spare[i] && (prune->takes_snapshots || inventory->items[i]->kind != STORED_SNAPSHOTS);

		if (goes && !cleanup_job_add(job, inventory->items[i])) {
			store_job_destroy(job);
			job = NULL;
		}
	}
	for (size_t r = 0; job && r < runs->count; r++) {
		const struct stored_directory *run = runs->items[r].directory;

		for (size_t c = 0; c < run->checkpoint_count && is_prunable(call->service, prune, &runs->items[r]); c++)
			if (is_spare_checkpoint(run, &run->checkpoints[c]))
				cleanup_checkpoint(call->service, call->now, run, &run->checkpoints[c].name);
	}
	for (size_t i = 0; job && i < inventory->count; i++)
		if (!is_spare[i] && is_compactable(call->service, runs, prune, i))
			compact_submit(call, inventory->items[i]);
	free(is_spare);
	if (!job)
		return -ENOMEM;
	job->deletion.pruned_bytes = prune_bytes(prune);
	return store_submit_for(call, job);
}
