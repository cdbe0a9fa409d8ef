/*
 * See steps.h.
 */
#include "daemon/core/catalog/steps.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/model/model.h"

/* What identifies the versions of a run. */
struct past {
	struct run_identity run;
	const struct lineage *lineage;            /* NULL: there is no such run */
	const struct model *model;                /* NULL: it is only on disk */
	const struct stored_directory *directory; /* under its name; may still be that of the run before it, or NULL */
};

static struct past past_of(const struct service *service, const char *run)
{
	const struct model *model = run_name_is_read_only(run) ? NULL : service_find(service, run, strlen(run));
	const struct stored_directory *directory = catalog_directory(service, run);

	if (directory && directory->state != STORED_KNOWN)
		directory = NULL;
	if (model && model->state != MODEL_LOADING)
		return (struct past){run_identity_of(&model->facts), &model->facts.lineage, model, directory};
	if (directory)
		return (struct past){directory->summary.run, &directory->summary.lineage, NULL, directory};
	return (struct past){.lineage = NULL};
}

const struct stored_directory *steps_kept(const struct service *service, const struct model *model, uint64_t step)
{
	const struct inventory *inventory = catalog_inventory(service, model->name);
	const struct run_identity run = run_identity_of(&model->facts);
	struct kept_version kept;

	for (size_t k = 0; scores_read_kept(model->facts.scores, k, &kept); k++) {
		const size_t index =
			kept.step == step ? inventory_version(inventory, model->name, &run, &kept) : SIZE_MAX;

		if (index != SIZE_MAX)
			return inventory->items[index];
	}
	return NULL;
}

/* A step that a crash has lost is the run's until it is computed again, because its evaluation may still be running. */
static bool is_in_past(const struct past *past, const struct run_summary *version)
{
	const uint64_t branch = lineage_branch(&version->lineage, version->step);

	if (version->run.id == past->run.id)
		return lineage_may_have(past->lineage, branch, version->step);
	return version->run.origin == past->run.origin && lineage_has(past->lineage, branch, version->step);
}

bool steps_is_superseded(const struct model *model, const struct run_summary *version)
{
	const struct past past = {.run = run_identity_of(&model->facts), .lineage = &model->facts.lineage};

	return version->run.id == past.run.id && !is_in_past(&past, version);
}

const struct stored_directory *steps_version(const struct service *service, const char *run, uint64_t step)
{
	const struct inventory *inventory = catalog_inventory(service, run);
	const struct past past = past_of(service, run);
	const struct stored_directory *found;
	char name[MODEL_NAME_BYTES_MAX + 1];

	if (!past.lineage || !version_name_write(past.model ? run : past.directory->model, step, name))
		return NULL;
	found = past.model ? steps_kept(service, past.model, step) : inventory_kept(inventory, past.directory, step);
	/* The run's scores do not list a version that is only marked, or that was written after its last checkpoint. */
	for (size_t i = inventory_seek(inventory, name, 0); !found && i < inventory_end(inventory, name); i++) {
		const struct stored_directory *at = inventory->items[i];

		if (stored_is_version(at) && !at->is_dropped && at->summary.step == step &&
		    is_in_past(&past, &at->summary))
			found = at;
	}
	return found && found->is_in_place && steps_is_trained(service, name) ? NULL : found;
}

static bool has_checkpoint(const struct past *past, const struct generation_name *name)
{
	const struct run_summary *stored = &past->directory->summary;

	/* Until a run that has gone back is written, its earlier checkpoints are in its parent's directory. */
	if (stored->run.id != past->run.id &&
	    (stored->run.id != past->run.parent ||
	     lineage_shared(past->lineage, &stored->lineage, name->step) != name->step))
		return false;
	return !lineage_abandons(past->lineage, name->version, name->step);
}

bool steps_has_checkpoint(const struct service *service, const char *run, const struct generation_name *name)
{
	const struct past past = past_of(service, run);

	return past.directory && has_checkpoint(&past, name);
}

const struct generation_name *steps_checkpoint(const struct service *service, const char *run, uint64_t step)
{
	const struct past past = past_of(service, run);

	for (size_t i = past.directory ? past.directory->checkpoint_count : 0; i-- > 0;) {
		const struct generation_name *name = &past.directory->checkpoints[i].name;

		if (name->step == step && has_checkpoint(&past, name))
			return name;
	}
	return NULL;
}

bool steps_is_in_checkpoint(const struct service *service, const char *run, uint64_t step, uint64_t version)
{
	const struct generation_name *checkpoint = steps_checkpoint(service, run, step);
	const struct model *model = past_of(service, run).model;
	const int32_t slot = model ? model_slot_of(model, step) : -1;

	/* Readers get a step from memory first, where it may have been edited or averaged again. */
	return checkpoint && checkpoint->version == version &&
	       (slot < 0 || model->versions.slots[slot]->version == version);
}

static void step_insert(uint64_t *steps, size_t *count, uint64_t step)
{
	size_t place = *count;

	while (place > 0 && steps[place - 1] > step)
		place--;
	if (place > 0 && steps[place - 1] == step)
		return;
	memmove(steps + place + 1, steps + place, ((*count)++ - place) * sizeof *steps);
	steps[place] = step;
}

uint64_t *steps_on_disk(const struct service *service, const char *run, uint64_t since_us, size_t *ret_count)
{
	const struct inventory *inventory = catalog_inventory(service, run);
	const struct past past = past_of(service, run);
	const size_t checkpoint_count = past.directory && since_us == 0 ? past.directory->checkpoint_count : 0;
	const uint64_t last = past.model ? past.model->facts.step : past.directory ? past.directory->summary.step : 0;
	uint64_t *steps = calloc(inventory->count + checkpoint_count + 1, sizeof *steps);
	size_t count = 0;

	if (!steps)
		return NULL;
	for (size_t i = 0; i < inventory->count; i++) {
		const struct stored_directory *at = inventory->items[i];

		if (stored_is_version(at) && at->summary.step <= last && at->summary.published_us >= since_us &&
		    at == steps_version(service, run, at->summary.step))
			step_insert(steps, &count, at->summary.step);
	}
	for (size_t i = 0; i < checkpoint_count; i++) {
		const struct generation_name *name = &past.directory->checkpoints[i].name;

		if (name->step <= last && has_checkpoint(&past, name))
			step_insert(steps, &count, name->step);
	}
	*ret_count = count;
	return steps;
}

bool steps_is_trained(const struct service *service, const char *name)
{
	const struct past past = past_of(service, name);

	return past.model ? !past.model->facts.scored : past.directory && !past.directory->summary.scored;
}

bool steps_name_write(const struct stored_directory *version, char ret_name[MODEL_NAME_BYTES_MAX + 1])
{
	char model[MODEL_NAME_BYTES_MAX + 1], run[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	return version_name_parse(version->model, model, &step) &&
	       run_name_write(model, version->summary.run.id, run) && version_name_write(run, step, ret_name);
}

bool steps_step_name_write(const struct service *service, const char *run, uint64_t step,
			   char ret_name[MODEL_NAME_BYTES_MAX + 1])
{
	const struct stored_directory *version;
	char by_id[MODEL_NAME_BYTES_MAX + 1];

	if (!version_name_write(run, step, ret_name))
		return false;
	if (!steps_is_trained(service, ret_name))
		return true;
	version = steps_version(service, run, step);
	if (version)
		return steps_name_write(version, ret_name);
	return steps_checkpoint(service, run, step) &&
	       run_name_write(run, catalog_directory(service, run)->summary.run.id, by_id) &&
	       version_name_write(by_id, step, ret_name);
}

bool steps_name_archived(const struct service *service, const struct viewer *viewer, const char *model, uint64_t step,
			 struct reason *reason)
{
	const struct reason before = *reason;
	char run[MODEL_NAME_BYTES_MAX + 1];
	struct run_list runs;
	bool is_found = false;

	if (catalog_runs(service, model, &runs) != 0)
		return false;
	for (size_t i = 0; i < runs.count && !is_found; i++) {
		const uint64_t id = runs.items[i].directory->summary.run.id;

		is_found = runs.items[i].kind != RUN_CURRENT && !runs.items[i].is_shadowed &&
			   catalog_shows(viewer, runs.items[i].directory) && run_name_write(model, id, run) &&
			   (steps_version(service, run, step) || steps_checkpoint(service, run, step));
		if (is_found)
			reason_set(reason, 0,
				   "%s; the archived run %016" PRIx64 " has that step: read '%s@%" PRIu64 "'",
				   before.text, id, run, step);
	}
	run_list_finish(&runs);
	return is_found;
}
