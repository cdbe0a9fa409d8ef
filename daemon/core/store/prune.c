/*
 * See prune.h.
 */
#include "daemon/core/store/prune.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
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

/* Returns for each directory of the inventory whether it is a spare version or has snapshots that may go, or NULL. */
static bool *spares_find(const struct service *service, const struct run_list *runs, const struct prune *prune)
{
	const struct inventory *inventory = catalog_inventory(service, prune->name);
	bool *is_spare = calloc(inventory->count + 1, sizeof(*is_spare));

	for (size_t i = 0; is_spare && runs->count > 0 && i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];
		const struct ownership *owner = &runs->owners[i];

		is_spare[i] = owner->run && at->marked_bytes == 0 && is_prunable(service, prune, owner->run) &&
			      (at->kind == STORED_SNAPSHOTS ||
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
	free(is_spare);
	if (!job)
		return -ENOMEM;
	for (size_t r = 0; r < runs->count; r++) {
		const struct stored_directory *run = runs->items[r].directory;

		for (size_t c = 0; c < run->checkpoint_count && is_prunable(call->service, prune, &runs->items[r]); c++)
			if (is_spare_checkpoint(run, &run->checkpoints[c]))
				cleanup_checkpoint(call->service, call->now, run, &run->checkpoints[c].name);
	}
	job->deletion.pruned_bytes = prune_bytes(prune);
	return store_submit_for(call, job);
}
