/*
 * Has a checkpoint opened, and hands its file to the reader. See stored.h.
 */
#include "daemon/core/requests/stored.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/core/report/report.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/job.h"

/* Whether a crash has left a version of the run where another run's belongs, or it is gone. Loading the run sees to
 * both. */
static bool has_displaced(const struct service *service, const char *name, const struct run_summary *run)
{
	const struct inventory *inventory = catalog_inventory(service, name);

	for (size_t k = 0; k < run->kept_count; k++) {
		const size_t index = inventory_version(inventory, name, &run->run, &run->kept[k]);

		if (index == SIZE_MAX || !inventory->items[index]->is_in_place)
			return true;
	}
	return false;
}

/* Finds the directory of the request's model, if that is on disk alone. */
static int directory_find(struct call *call, char name[MODEL_NAME_BYTES_MAX + 1],
			  const struct stored_directory **ret_directory)
{
	struct service *service = call->service;
	const struct text model = call->request->model;

	if (service_find(service, model.bytes, model.count) || model_name_check(model.bytes, model.count, NULL) != 0 ||
	    text_copy(model, name, MODEL_NAME_BYTES_MAX + 1) != 0)
		return STORED_PASS;
	if (service->stopping || load_note_find(service, name) ||
	    (!run_name_is_read_only(name) && !catalog_directory(service, name)))
		return STORED_PASS;
	if (store_is_moving(service, name) || !catalog_knows(service, call->now, name))
		return CALL_WAIT;
	*ret_directory = catalog_directory(service, name);
	return *ret_directory && (*ret_directory)->state == STORED_KNOWN ? 0 : STORED_PASS;
}

/* Whether the job has opened a checkpoint of the run that the catalog has under the name now. */
static bool is_expected(const struct store_job *job, const struct stored_directory *directory)
{
	char in_place[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(directory->model, in_place);
	return job->status == 0 && job->open.manifest->facts.average_id == directory->summary.run.id &&
	       generation_is_in_place(job->open.manifest, in_place, &job->open.name);
}

/* Whether the run has the wanted profile, but has not reached the wanted step. */
static bool is_behind(const struct run_summary *run, const struct job_open *wanted)
{
	bool has_profile = !wanted->profile[0];

	for (uint32_t p = 0; p < run->profile_count; p++)
		has_profile = has_profile || strcmp(run->profiles[p], wanted->profile) == 0;
	return has_profile && run->step < wanted->step_min;
}

/* A later step comes from a trainer here or on another node. Either wakes the requests that wait for the disk. */
static int step_await(struct call *call, const char *name, const struct run_summary *run)
{
	if (call->request->present & REQUEST_HAS(timeout_ms) && !call->expired)
		return CALL_WAIT;
	return call_step_late(call, name, run->step);
}

/* Has a job with these arguments run. 0: *ret_open has its results. */
static int checkpoint_open(struct call *call, const struct job_open *wanted, struct job_open **ret_open)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct stored_directory *directory;
	const struct store_job *job = NULL;
	struct store_job *new_job;
	int code = directory_find(call, name, &directory);

	if (!code)
		code = store_result(call, &job);
	if (code)
		return code;
	if (job) {
		*ret_open = (struct job_open *)(uintptr_t)&job->open; /* the job is this request's alone */
		return is_expected(job, directory) ? 0 : STORED_PASS;
	}
	if (!run_name_is_read_only(name) && has_displaced(call->service, name, &directory->summary))
		return STORED_PASS;
	if (is_behind(&directory->summary, wanted))
		return step_await(call, name, &directory->summary);
	if (call->request->to_keep)
		return STORED_PASS;
	new_job = store_job_create(JOB_OPEN, name, NULL);
	if (new_job) {
		strcpy(new_job->directory, directory->name);
		new_job->open = *wanted;
	}
	return store_submit_for(call, new_job);
}

struct reply stored_facts(const struct job_open *open)
{
	const struct generation *manifest = open->manifest;
	const struct generation_profile *profile = &manifest->profiles[open->profile_index];
	struct reply reply = { 0 };

	reply_set(&reply, source, text_of("disk"));
	reply_set(&reply, version, manifest->version);
	reply_set(&reply, step, manifest->step);
	reply_set(&reply, updates, profile->facts.updates);
	reply_set(&reply, decay, profile->facts.decay);
	reply_set(&reply, drift, profile->facts.drift);
	reply_set(&reply, published_us, manifest->published_us);
	reply_set(&reply, average_id, facts_origin(&manifest->facts));
	reply_set(&reply, branch, open->branch ? open->branch : lineage_branch(&manifest->facts.lineage, manifest->step));
	reply_set(&reply, region_bytes, profile->file_bytes);
	return reply;
}

int stored_open(struct call *call, bool wants_parts, struct job_open **ret_open)
{
	const struct request *request = call->request;
	const bool is_exact = request->present & REQUEST_HAS(step);
	struct job_open wanted = {
		.wants_file = true,
		.wants_parts = wants_parts,
		.step_min = is_exact ? request->step : request->min_step,
		.step_max = is_exact ? request->step : UINT64_MAX,
		.fd = -1,
	};
	struct job_open *open;
	int code;

	if (request->present & REQUEST_HAS(profile) &&
	    (request->profile.count == 0 || text_copy(request->profile, wanted.profile, sizeof wanted.profile) != 0))
		return STORED_PASS;
	code = checkpoint_open(call, &wanted, &open);
	if (code)
		return code;
	if (open->name.step > wanted.step_max)
		return reason_set(&call->reason, STATUS_ENOVERSION,
		                  "no version of step %" PRIu64 " of '%.*s' is in memory; there is step %" PRIu64 ", on disk",
		                  request->step, (int)request->model.count, request->model.bytes, open->name.step);
	/* The catalog is ahead of the disk. */
	if (open->fd < 0)
		return STORED_PASS;
	*ret_open = open;
	return 0;
}

int stored_view(struct call *call)
{
	struct job_open *open;
	struct reply reply;
	const int code = call->request->takes_file ? stored_open(call, false, &open) : STORED_PASS;

	if (code)
		return code;
	reply = stored_facts(open);
	/* On NFS a file that another node deletes is gone for its readers too, and a mapping of it raises SIGBUS. */
	if (catalog_holder(call->service, open->manifest->model))
		reply_set(&reply, source, text_of("shared-disk"));
	call->service->counters.views_opened++;
	call_reply(call, &reply, &(struct attachment){.fd = open->fd});
	return 0;
}

int stored_scores(struct call *call, const struct generation **ret_manifest)
{
	struct job_open *open;
	const int code = checkpoint_open(call, &(struct job_open){ .fd = -1 }, &open);

	if (!code)
		*ret_manifest = open->manifest;
	return code;
}

bool stored_are_listed(struct call *call)
{
	enum { ROWS_AT_ONCE = 50 }; /* about a millisecond of work */

	call->waits = NULL;
	if (call->expired)
		return true;
	if (!catalog_knows_all(call->service, call->now))
		return false;
	if (call->service->stopping || report_list_prepare(call->service, ROWS_AT_ONCE) != -EAGAIN)
		return true;
	catalog_wake_later(call->service, call->now);
	return false;
}
