/*
 * See room.h.
 */
#include "daemon/core/store/room.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/common/attributes.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"
#include "daemon/core/store/cleanup.h"
#include "proto/util/quantity.h"

enum { SPARE_COUNT_MAX = EVALUATED_COUNT_MAX + FORMER_BEST_COUNT_MAX };

static uint64_t version_bytes(const struct model *model)
{
	uint64_t bytes = 0;

	for (uint32_t p = 0; p < model->geometry->profile_count; p++)
		bytes += model->geometry->images[p]->image_bytes;
	return bytes;
}

/* The reserve for this node's shard alone. A scored version also needs room for the checkpoint that lists it. */
static uint64_t reserve_bytes(const struct service *service, const struct model *model, const struct store_job *job)
{
	const uint64_t count = service->settings.keep_free_count;
	const bool is_version = job->kind == JOB_SAVE && job->save.as == SAVE_VERSION;

	return count == 0 ? 0 : (count + is_version) * version_bytes(model);
}

void room_reserve(const struct service *service, const struct model *model, struct store_job *job)
{
	job->room.reserve_bytes = reserve_bytes(service, model, job);
	job->room.shard_count = attributes_shards(model->facts.attributes);
	job->room.is_remote = service->facts.has_file_server;
}

static int space_error(const struct store_job *job, const char **ret_cause)
{
	*ret_cause = store_job_message(job);
	if (job->status == -ENOSPC || job->status == -EDQUOT)
		return job->status;
	for (uint32_t i = 0; job->kind == JOB_SNAPSHOT && i < job->snapshots.count; i++) {
		const struct snapshot_file *item = &job->snapshots.items[i];

		if (item->status == -ENOSPC || item->status == -EDQUOT) {
			*ret_cause = item->reason.text;
			return item->status;
		}
	}
	return 0;
}

bool room_was_lacking(const struct store_job *job)
{
	const char *cause;

	return space_error(job, &cause) != 0;
}

bool room_drop_spares(struct service *service, struct model *model)
{
	struct kept_version kept, next;
	bool has_dropped = false;

	/* A load may still be undone, and the write of a pending best may still fail. */
	if (!model->room.is_short || model->facts.provisional || scores_pending(model->facts.scores) != NO_STEP)
		return false;
	/* The version that was kept last stays, because its evaluation may not have ended. */
	for (size_t k = 0; scores_read_kept(model->facts.scores, k + 1, &next);) {
		(void)scores_read_kept(model->facts.scores, k, &kept);
		if (scores_have_best(model->facts.scores, kept.step)) {
			k++;
			continue;
		}
		scores_forget_kept(model->facts.scores, kept.step);
		cleanup_drop_version(service, model, &kept);
		has_dropped = true;
	}
	return has_dropped;
}

/* Ends the shortage if all spare versions would fit again. The free space says nothing about a quota. */
static void recovery_note(const struct service *service, struct model *model, const struct store_job *job)
{
	const uint64_t count = service->settings.keep_free_count + SPARE_COUNT_MAX + 2;
	const uint64_t ample_bytes = count * version_bytes(model) * attributes_shards(model->facts.attributes);

	if (!model->room.has_quota && job->room.free_bytes >= ample_bytes)
		model->room.is_short = false;
}

static void shortage_note(struct service *service, struct model *model, int error)
{
	if (!model->room.is_short)
		service_event(
			service, EVENT_NOTICE, model->name, 0,
			"%s: disk space is short, so of the scored versions only the best ones and the latest stay",
			model->name);
	model->room.is_short = true;
	model->room.has_quota = error == -EDQUOT;
}

static void warning_set(struct model *model, const struct store_job *job, const char *cause)
{
	const bool is_version = job->kind == JOB_SAVE && job->save.as == SAVE_VERSION;
	const char *what = is_version ? "scored version" : job->kind == JOB_SNAPSHOT ? "snapshot" : "checkpoint";
	char on_disk[64] = "no step is on disk";

	if (room_warning(model))
		return;
	if (model->checkpoint.version != 0)
		snprintf(on_disk, sizeof on_disk, "the last step on disk is %" PRIu64, model->checkpoint.step);
	/* The cause comes early, because the libraries of earlier releases keep only 255 bytes. */
	reason_set(&model->room.warning, 0,
		   "a %s of %s was not written: %s. Training continues, and writing resumes when there is room; %s",
		   what, quantity_size(store_job_bytes(job)).text, cause, on_disk);
	model->room.trained_since = model->facts.trained_since;
}

bool room_retry(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	const char *cause;
	const int error = space_error(job, &cause);

	if (!error) {
		if (model->room.is_short)
			recovery_note(service, model, job);
		return false;
	}
	shortage_note(service, model, error);
	if (model_is_available(model) && model->checkpoint.state != CHECKPOINT_REMOVING) {
		if (room_drop_spares(service, model))
			saved_state_change(model);
		cleanup_versions(service, now, model);
		if (store_repeat(service, now, model, job))
			return true;
	}
	warning_set(model, job, cause);
	return false;
}

const char *room_warning(const struct model *model)
{
	const bool is_current = model->room.warning.text[0] && model->room.trained_since == model->facts.trained_since;

	return is_current ? model->room.warning.text : NULL;
}
