/*
 * What there is of a model, in memory and on disk, newest first: for `emactl history`.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/report/report.h"
#include "daemon/core/report/report_json.h"

#include "daemon/core/report/report_runs.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/job.h"

/* ---- memory ------------------------------------------------------------------------------------------------------ */

static uint32_t reader_count(const struct versions *versions, uint32_t slot)
{
	uint32_t count = 0;

	for (uint32_t i = 0; i < versions->lease_count; i++)
		count += versions->leases[i].slot == slot && versions->leases[i].peer != VERSIONS_KEEPER;
	return count;
}

static json_t *version_row(bool *whole, const struct model *model, uint32_t slot)
{
	const struct slot_header *header = model->versions.slots[slot];
	json_t *row = json_object();

	report_put(whole, row, "step", report_number(header->step));
	report_put(whole, row, "version", report_number(header->version));
	report_put(whole, row, "updates", report_number(header->updates));
	report_put(whole, row, "published_us", report_number(header->published_us));
	report_put(whole, row, "state", json_string((int32_t)slot == model->versions.current ? "current" : "earlier"));
	report_put(whole, row, "readers", report_number(reader_count(&model->versions, slot)));
	return row;
}

/* The slots that hold a version, the old average among them, newest first. */
static json_t *version_rows(bool *whole, const struct model *model)
{
	const struct versions *versions = &model->versions;
	uint32_t count = versions->slot_count + (model->old_average.geometry && versions->slots[versions->slot_count] ? 1 : 0);
	uint64_t below = UINT64_MAX;
	json_t *rows = json_array();

	for (;;) {
		int32_t next = -1;

		for (uint32_t i = 0; i < count; i++) {
			uint64_t version = versions->slots[i] ? versions->slots[i]->version : 0;

			if (version != 0 && version < below &&
			    (next < 0 || version > versions->slots[next]->version))
				next = (int32_t)i;
		}
		if (next < 0)
			break;
		below = versions->slots[next]->version;
		report_append(whole, rows, version_row(whole, model, (uint32_t)next));
	}
	return rows;
}

/* ---- disk -------------------------------------------------------------------------------------------------------- */

static json_t *generation_row(bool *whole, const struct listed_checkpoint *at)
{
	const char *state = at->aside_s > 0 ? "aside" : at->whole ? "whole" : "damaged";
	json_t *row = json_object();

	report_put(whole, row, "step", report_number(at->name.step));
	report_put(whole, row, "version", report_number(at->name.version));
	report_put(whole, row, "updates", report_number(at->updates));
	report_put(whole, row, "written_us", at->wall_us ? report_number(at->wall_us) : json_null());
	report_put(whole, row, "bytes", report_number(at->bytes));
	report_put(whole, row, "keep", json_boolean(at->keeps));
	report_put(whole, row, "state", json_string(state));
	report_put(whole, row, "reason", at->reason[0] ? json_text_string("%s", at->reason) : json_null());
	report_put(whole, row, "aside_us", at->aside_s ? report_number(at->aside_s * 1000000) : json_null());
	return row;
}

static void disk_members(bool *whole, const struct store_job *job, json_t *root)
{
	json_t *generations = json_array(), *snapshots = json_array();
	const struct listing *listing = job ? job->history.listing : NULL;

	for (uint32_t i = 0; listing && i < listing->checkpoint_count; i++)
		report_append(whole, generations, generation_row(whole, &listing->checkpoints[i]));
	for (uint32_t i = 0; listing && i < listing->snapshot_count; i++) {
		const struct listed_snapshot *at = &listing->snapshots[i];
		json_t *row = json_object();

		report_put(whole, row, "profile", json_string(job->history.profiles[at->item]));
		report_put(whole, row, "step", report_number(at->step));
		report_put(whole, row, "written_us", report_number(at->wall_us));
		report_put(whole, row, "bytes", report_number(at->bytes));
		report_append(whole, snapshots, row);
	}
	report_put(whole, root, "generations", generations);
	report_put(whole, root, "generations_left_out", report_number(listing ? listing->checkpoints_left_out : 0));
	report_put(whole, root, "snapshots", snapshots);
	report_put(whole, root, "snapshots_left_out", report_number(listing ? listing->snapshots_left_out : 0));
}

/* ---- changes ----------------------------------------------------------------------------------------------------- */

/* Lists the changes of all profiles, the newest of each profile first. */
static json_t *change_rows(bool *whole, const struct model *model)
{
	json_t *rows = json_array();

	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		json_t *entries = model->histories.of[p] ? json_loads(model->histories.of[p], 0, NULL) : NULL;

		if (model->histories.of[p] && !entries)
			*whole = false;
		for (size_t i = json_array_size(entries); i-- > 0;) {
			json_t *row = json_object();

			report_put(whole, row, "profile", json_string(model->geometry->profiles[p].name));
			if (json_object_update(row, json_array_get(entries, i)) != 0)
				*whole = false;
			report_append(whole, rows, row);
		}
		json_decref(entries);
	}
	return rows;
}

/* What a job on another number of nodes needs to recognize its state (model/reads.h). */
static json_t *reads_members(bool *whole, const struct model *model)
{
	const struct geometry *geometry = model_newest_geometry(model);
	const struct read_record *record = &model->reads.record;
	json_t *reads = json_object(), *tensors = json_array(), *sums = json_array();

	for (uint32_t t = 0; t < geometry->manifest->tensor_count; t++)
		if (reads_is_witness(geometry, t, 0))
			report_append(whole, tensors, json_string(geometry->manifest->tensors[t].name));
	for (const struct read_version *at = record->versions; at < record->versions + record->count; at++)
		if (at->origin != READ_DOUBTED)
			report_append(whole, sums,
				      json_pack("[IIII]", (json_int_t)at->step, (json_int_t)at->first_sums[0],
						(json_int_t)at->first_sums[1], (json_int_t)at->first_sums[2]));
	report_put(whole, reads, "tensors", tensors);
	report_put(whole, reads, "sums", sums);
	return reads;
}

char *report_history(const struct service *service, const struct viewer *viewer, const char *name, const struct model *model,
		     const struct store_job *job)
{
	const struct slot_header *newest = model ? versions_newest(&model->versions) : NULL;
	bool is_whole = true, *whole = &is_whole;
	json_t *root = json_object();

	report_put(whole, root, "model", json_string(name));
	report_put(whole, root, "step", newest ? report_number(newest->step) : json_null());
	report_put(whole, root, "version", report_number(newest ? newest->version : 0));
	report_put(whole, root, "directory", job ? json_text_string("%s/checkpoints/%s", service->facts.state_dir, job->directory)
	                                         : json_null());
	/* False until this average has a checkpoint: what is on disk before that is another average. */
	report_put(whole, root, "owned", json_boolean(model && model->checkpoint.owns));
	report_put(whole, root, "loaded", json_boolean(model && !model->described));
	report_put(whole, root, "versions", model ? version_rows(whole, model) : json_array());
	disk_members(whole, job, root);
	report_put(whole, root, "changes", model ? change_rows(whole, model) : json_array());
	report_put(whole, root, "continued_by", model ? report_continued(&model->facts) : json_null());
	if (newest && model->reads.record.count > 0 && !scores_are_empty(model->facts.scores))
		report_put(whole, root, "reads", reads_members(whole, model));
	report_runs_members(whole, service, viewer, name, root);
	report_put(whole, root, "scored", report_scored_versions(whole, service, viewer, name, model));
	report_disk_members(whole, service, viewer, name, root);
	return report_dump(root, is_whole);
}
