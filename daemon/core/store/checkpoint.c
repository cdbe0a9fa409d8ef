/*
 * Orders checkpoints that are due, and hears what became of them. See checkpoint.h.
 */
#include "daemon/core/store/checkpoint.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/failpoint.h"
#include "daemon/core/model/average_id.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/state/shutdown.h"
#include "daemon/core/store/common_steps.h"
#include "daemon/core/store/save.h"
#include "daemon/core/store/scored.h"

enum { RETRY_MS_MIN = 1000, RETRY_MS_MAX = 300000, UNATTENDED_MS = 10000 };

bool checkpoint_possible(const struct service *service)
{
	return service->facts.state_dir && service->facts.state_dir[0];
}

/* ---- when -------------------------------------------------------------------------------------------------------- */

/*
 * Whether the newest version must be written whole. That may be so if it is on disk already: this daemon does not know the checksums of
 * files that an earlier one has written, and needs them for a new manifest.
 */
static bool is_newer(const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct checkpoint *checkpoint = &model->checkpoint;

	return newest && (newest->version > checkpoint->version ||
	                  (newest->version == checkpoint->version && checkpoint->file_count == 0 &&
	                   model->saved_state.revision != checkpoint->revision));
}

/* Whether the files on disk are those that a manifest of now would be about. */
static bool files_fit(const struct checkpoint *checkpoint, const struct geometry *geometry)
{
	if (checkpoint->file_count != geometry->profile_count)
		return false;
	for (uint32_t p = 0; p < geometry->profile_count; p++)
		if (strcmp(checkpoint->files[p].profile, geometry->profiles[p].name) != 0)
			return false;
	return true;
}

static bool is_flushing(const struct model *model)
{
	return model->checkpoint.flush_ask > model->checkpoint.answered;
}

/* The newest version is on disk, and more has been said of the model since. */
static bool has_new_metadata(const struct service *service, const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct checkpoint *checkpoint = &model->checkpoint;

	return newest && newest->version == checkpoint->version && model->saved_state.revision != checkpoint->revision &&
	       (service->stopping || is_flushing(model) || !model_newest_is_old(model)) &&
	       files_fit(checkpoint, model_newest_geometry(model));
}

/* Whether no step comes any more, because all trainers have gone or the daemon ends. */
static bool has_ended(const struct service *service, const struct model *model)
{
	bool ended = true;

	for (uint32_t r = 0; r < model->world; r++)
		ended = ended && trainer_is_gone(&model->ranks[r].trainer);
	return ended || service->stopping;
}

/* Whether the last trainer has closed or died, and all that it pushed is averaged. */
static bool is_finished(const struct model *model)
{
	bool had_trainer = false;

	if (model_has_trainer(model) || model_is_updating(model))
		return false;
	for (uint32_t r = 0; r < model->world; r++)
		had_trainer = had_trainer || trainer_is_gone(&model->ranks[r].trainer);
	return had_trainer;
}

/* Whether the training may be about to end. Somebody who asks for a checkpoint may know that it is. */
static bool may_end(const struct service *service, const struct model *model)
{
	return model->checkpoint.asked > model->checkpoint.answered || has_ended(service, model);
}

/*
 * The slot of the version before the newest one, if it must be written first; -1: it need not be. If several nodes average a model,
 * another node may end before it has published the newest step, and then all go on from the step before. When one such version has been
 * written, the newest follows in any case: while the training goes on there is always another version before the newest. The slot of an
 * old average is written only when the daemon ends, because the next update needs it.
 */
static int32_t former_due(const struct service *service, const struct model *model)
{
	const int32_t slot = may_end(service, model) && !model->checkpoint.is_former ? model_former_slot(model) : -1;
	const uint64_t version = slot < 0 ? 0 : model->versions.slots[slot]->version;

	if (slot < 0 || version == model->checkpoint.version || version == model->checkpoint.former_version ||
	    (slot == (int32_t)model->slot_count && !service->stopping))
		return -1;
	return slot;
}

static bool has_news(const struct service *service, const struct model *model)
{
	return !model_awaits_seed(model) && !run_name_is_read_only(model->name) &&
	       (is_newer(model) || has_new_metadata(service, model) || former_due(service, model) >= 0);
}

/*
 * Whether a version is written although the model has other profiles by now. It is if somebody was told of it, for example that the model
 * went back to it, and if it is the last one of a run. The next update drops the version, and waits until it is on disk.
 */
static bool is_promised(const struct model *model)
{
	const struct checkpoint *checkpoint = &model->checkpoint;

	if (is_flushing(model) || model_is_forking(model))
		return true;
	return (checkpoint->asked > checkpoint->answered || checkpoint->failure_count > 0 || is_finished(model)) &&
	       model->old_average.geometry->manifest == model->manifest;
}

bool checkpoint_lacks_version(const struct model *model)
{
	return model_newest_is_old(model) && !is_promised(model) &&
	       (is_newer(model) || model->saved_state.revision != model->checkpoint.revision);
}

/* Whether a checkpoint could begin now. */
static bool is_able(const struct service *service, const struct model *model)
{
	if (!checkpoint_possible(service) || !model_is_available(model) ||
	    !on_disk_can_write(model, (uint32_t)model->versions.current) || model->checkpoint.is_removing || !has_news(service, model))
		return false;
	if (service->stopping)
		return !model->update.applying && model->update.room_due_ms == 0 && !shutdown_awaits(service, model);
	return (!model_newest_is_old(model) || is_promised(model)) && !model->profile_change.made &&
	       !(model->successor && model->successor->state == MODEL_INHERITING);
}

/* When a checkpoint is due by the settings. */
static uint64_t settings_due_ms(const struct service *service, const struct model *model)
{
	const struct checkpoint *checkpoint = &model->checkpoint;
	const struct settings *settings = &service->settings;
	const uint64_t counted_version = checkpoint->interim_version ? checkpoint->counted_version : checkpoint->version;
	uint64_t due_ms;

	if (model_is_averaged_together(model) && !has_ended(service, model))
		return common_steps_due_ms(&checkpoint->steps, settings->checkpoint_interval_ms);
	if (settings->checkpoint_updates > 0 &&
	    versions_newest(&model->versions)->version - counted_version >= settings->checkpoint_updates)
		return 0;
	if (settings->checkpoint_interval_ms == 0 ||
	    __builtin_add_overflow(checkpoint->since_ms, settings->checkpoint_interval_ms, &due_ms))
		return UINT64_MAX;
	return due_ms;
}

/* Whether the newest version is where a run has resumed. Until that is on disk, a crash would bring the abandoned steps back. */
static bool is_resuming(const struct model *model)
{
	return model_is_forking(model) || (model->facts.parent != 0 && is_newer(model) &&
	                                     versions_newest(&model->versions)->step == model->facts.fork_step);
}

/* Whether a new run has had an update, and the run that it has archived is still in its place. A crash would make that current again. */
static bool is_replacing(const struct service *service, const struct model *model)
{
	const struct stored_directory *there;

	if (model->checkpoint.owns || average_id_given_up(model->facts.average_id) == GIVEN_UP_NONE || model_is_blank(model))
		return false;
	there = catalog_directory(service, model->name);
	return there && there->state == STORED_KNOWN && !there->summary.is_blank &&
	       average_id_replaces(model->facts.average_id, there->summary.run.id);
}

/* When a checkpoint is due because the trainers have not come back after a restart: they may have ended while no daemon ran. */
static uint64_t unattended_due_ms(const struct model *model)
{
	return model_has_trainer(model) && !model_has_known_trainer(model) && !model_is_averaged_together(model)
	               ? model->checkpoint.since_ms + UNATTENDED_MS
	               : UINT64_MAX;
}

/* When a checkpoint is due if nobody asks for one. */
static uint64_t unasked_due_ms(const struct service *service, const struct model *model)
{
	const struct checkpoint *checkpoint = &model->checkpoint;
	uint64_t due_ms, unattended_ms;

	if (service->stopping)
		return checkpoint->gives_up ? UINT64_MAX : 0;
	if (checkpoint->failure_count > 0)
		return checkpoint->retry_ms;
	if (checkpoint->is_former || is_finished(model) || is_resuming(model) || is_replacing(service, model))
		return 0;
	due_ms = settings_due_ms(service, model);
	unattended_ms = unattended_due_ms(model);
	return due_ms < unattended_ms ? due_ms : unattended_ms;
}

uint64_t checkpoint_due_ms(const struct service *service, const struct model *model)
{
	if (!is_able(service, model))
		return UINT64_MAX;
	return model->checkpoint.asked > model->checkpoint.answered ? 0 : unasked_due_ms(service, model);
}

bool checkpoint_owed(const struct service *service, const struct model *model)
{
	return model->checkpoint.writing ||
	       (service->stopping && !model->checkpoint.gives_up && is_able(service, model));
}

bool checkpoint_is_behind(const struct service *service, const struct model *model)
{
	return checkpoint_possible(service) && model_is_available(model) && has_news(service, model);
}

/* ---- jobs -------------------------------------------------------------------------------------------------------- */

/* How many checkpoints stay behind the one that is about to be written, and with it. */
static uint64_t keep_count(const struct service *service, struct model *model)
{
	const struct settings *settings = &service->settings;
	const struct defaults *defaults = defaults_find(settings->defaults, settings->default_count, model->name);
	uint64_t count = settings->checkpoint_keep_count;

	if (defaults && defaults->checkpoint_keep_count)
		count = defaults->checkpoint_keep_count;
	if (count < GENERATION_COUNT_MIN)
		count = GENERATION_COUNT_MIN;
	if (model_is_averaged_together(model))
		count = common_steps_write(&model->checkpoint.steps, !model->checkpoint.is_former, count);
	/* A run that has just ended is often resumed from an earlier step. Its last checkpoint must not displace that one. */
	return is_flushing(model) ? UINT64_MAX : count + is_finished(model);
}

static void failed(struct service *service, const struct instant *now, struct model *model, int status,
                   const char *why)
{
	struct checkpoint *checkpoint = &model->checkpoint;
	uint64_t wait_ms = RETRY_MS_MIN;

	for (uint32_t i = 0; i < checkpoint->failure_count && wait_ms < RETRY_MS_MAX; i++)
		wait_ms *= 2;
	if (wait_ms > RETRY_MS_MAX)
		wait_ms = RETRY_MS_MAX;
	checkpoint->failure_count++;
	checkpoint->retry_ms = now->monotonic_ms + wait_ms;
	checkpoint->gives_up = service->stopping;
	reason_set(&checkpoint->error, status, "%s", why);
	service->counters.checkpoints_failed++;
	service_event(service, EVENT_ERROR, model->name, status,
	              "%s: a checkpoint failed: %s; %s step %" PRIu64 "; %s %" PRIu64 " s", model->name, why,
	              checkpoint->version ? "on disk is" : "none is on disk, the newest version is of",
	              checkpoint->version ? checkpoint->step : versions_newest(&model->versions)->step,
	              service->stopping ? "there is no time for another try in" : "the next try is in", wait_ms / 1000);
}

static void written(struct service *service, const struct instant *now, struct model *model, struct store_job *job);

static int begin(struct service *service, const struct instant *now, struct model *model)
{
	const struct settings *settings = &service->settings;
	const struct defaults *defaults = defaults_find(settings->defaults, settings->default_count, model->name);
	struct checkpoint *checkpoint = &model->checkpoint;
	const int32_t former = former_due(service, model);
	const uint32_t slot = (uint32_t)(former >= 0 ? former : model->versions.current);
	struct store_job *job = save_job_create(service, model, slot, former >= 0 || is_newer(model) ? SAVE_CHECKPOINT : SAVE_MANIFEST);

	if (!job)
		return -ENOMEM;
	checkpoint->is_former = former >= 0;
	job->save.is_former = job->save.name.version < checkpoint->version;
	job->save.keep_steps = defaults && defaults->checkpoint_keep_steps ? defaults->checkpoint_keep_steps
	                                                                   : settings->checkpoint_keep_steps;
	if (job->save.as == SAVE_CHECKPOINT) {
		job->save.keep_count = keep_count(service, model);
		job->save.is_interim = checkpoint->asked == checkpoint->interim_ask && checkpoint->owns && !model_is_averaged_together(model) &&
		                       unasked_due_ms(service, model) > now->monotonic_ms;
		job->save.interim_version = is_flushing(model) ? 0 : checkpoint->interim_version;
	}
	for (uint32_t p = 0; job->save.as == SAVE_MANIFEST && p < job->save.file_count; p++)
		job->save.files[p].checksum = checkpoint->files[p].checksum;
	job->save.arranges = scored_is_displaced(service, model);
	job->done = written;
	checkpoint->writing = job;
	checkpoint->asked_writing = checkpoint->asked;
	checkpoint->revision_writing = model->saved_state.revision;
	store_submit(service, now, job);
	return 0;
}

/* Notes the newest step if it is another one than before. */
static void step_note(const struct service *service, const struct instant *now, struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	struct common_steps *steps = &model->checkpoint.steps;

	if (!newest || !model_is_averaged_together(model) || (steps->since_ms != 0 && newest->step == steps->step))
		return;
	if (steps->since_ms == 0 && model->checkpoint.version == 0)
		common_steps_begin(steps, now->monotonic_ms);
	common_steps_note(steps, newest->step, now->monotonic_ms, service->settings.checkpoint_interval_ms,
	                  service->settings.checkpoint_updates);
}

void checkpoint_settle(struct service *service, const struct instant *now, struct model *model)
{
	struct checkpoint *checkpoint = &model->checkpoint;
	int code;

	if (checkpoint->since_ms == 0 && versions_newest(&model->versions))
		checkpoint->since_ms = now->monotonic_ms;
	step_note(service, now, model);
	/* The interim checkpoint is the very one that somebody wants, or the last of its run. */
	if (checkpoint->interim_version != 0 && !is_newer(model) && (checkpoint->asked != checkpoint->interim_ask || is_finished(model)))
		checkpoint->interim_version = 0;
	/* Somebody wants a checkpoint of a run that has resumed, so no more seeds are coming. */
	if (checkpoint->asked > checkpoint->answered)
		update_await_seeds(&model->update, 0);
	if (!checkpoint->writing && checkpoint->asked > checkpoint->answered && !has_news(service, model)) {
		checkpoint->answered = checkpoint->asked;
		checkpoint->answer = 0;
	}
	if (checkpoint_due_ms(service, model) > now->monotonic_ms)
		return;
	code = begin(service, now, model);
	if (!code)
		return;
	failed(service, now, model, code, status_text(code));
	checkpoint->answered = checkpoint->asked;
	checkpoint->answer = code;
}

/* ---- results ----------------------------------------------------------------------------------------------------- */

/* Keeps the sizes and checksums of the files: a manifest that is written anew has them, too. */
static void files_record(struct checkpoint *checkpoint, const struct store_job *job)
{
	checkpoint->file_count = job->save.file_count;
	for (uint32_t i = 0; i < job->save.file_count; i++) {
		strcpy(checkpoint->files[i].profile, job->save.files[i].profile);
		checkpoint->files[i].checksum = job->save.files[i].checksum;
	}
}

static void result_take(struct service *service, const struct instant *now, struct model *model, const struct store_job *job)
{
	struct checkpoint *checkpoint = &model->checkpoint;
	const uint64_t warning_checksum = layout_checksum(job->reason.text, strlen(job->reason.text));
	bool is_new_warning;

	if (!checkpoint->is_former || job->status != 0) {
		checkpoint->answered = checkpoint->asked_writing;
		checkpoint->answer = job->status;
	}
	if (job->save.is_former)
		checkpoint->is_former = false; /* the newest was there before */
	/* Somebody has removed the checkpoint whose manifest was to be renewed: what there is now is written whole. */
	if (job->save.as == SAVE_MANIFEST && job->status == -ENOENT)
		on_disk_lose(model);
	if (job->status != 0) {
		failed(service, now, model, job->status, store_job_message(job));
		return;
	}
	if (job->save.is_interim && checkpoint->interim_version == 0)
		checkpoint->counted_version = checkpoint->version;
	if (job->save.as == SAVE_CHECKPOINT)
		checkpoint->interim_version = job->save.is_interim ? job->save.name.version : 0;
	if (job->save.is_former) {
		checkpoint->former_version = job->save.name.version;
	} else {
		files_record(checkpoint, job);
		checkpoint->revision = checkpoint->revision_writing;
		if (checkpoint->version < job->save.name.version)
			checkpoint->former_version = checkpoint->version;
		checkpoint->version = job->save.name.version;
		checkpoint->step = job->save.name.step;
	}
	checkpoint->owns = true;
	checkpoint->wall_us = now->wall_us;
	if (checkpoint->interim_version == 0)
		checkpoint->since_ms = now->monotonic_ms;
	if (job->save.as == SAVE_CHECKPOINT)
		common_steps_written(&checkpoint->steps);
	checkpoint->failure_count = 0;
	checkpoint->error.text[0] = '\0';
	saved_state_note(model);
	service->counters.checkpoints_written++;
	is_new_warning = job->reason.text[0] && warning_checksum != checkpoint->warning_checksum;
	if (is_new_warning)
		checkpoint->warning_checksum = warning_checksum;
	service_event(service, is_new_warning ? EVENT_WARNING : service->stopping ? EVENT_NOTICE : EVENT_DEBUG,
	              model->name, 0, "%s: checkpoint of step %" PRIu64 ", version %" PRIu64 "%s%s", model->name,
	              job->save.name.step, job->save.name.version, job->reason.text[0] ? ", but " : "", job->reason.text);
}

static void written(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	FAILPOINT("checkpoint-unnoted");
	model->checkpoint.writing = NULL;
	result_take(service, now, model, job);
	store_log_thinned(service, job, NULL, &job->save.thinned);
	/* A trainer that starts the model again is to find the other run. */
	if (job->status == STATUS_EEXISTS && !load_note_find(service, model->name))
		(void)load_note_error(service, model->name, LOAD_CONFLICT, job->reason.text);
	else if (job->status == 0)
		load_note_forget(service, model->name);
	save_ended(service, now, model);
}

/* ---- flushing ---------------------------------------------------------------------------------------------------- */

static bool has_newest(const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct checkpoint *checkpoint = &model->checkpoint;

	return newest && checkpoint->owns && newest->version == checkpoint->version && model->saved_state.revision == checkpoint->revision;
}

bool checkpoint_is_complete(const struct model *model)
{
	const int32_t former = model_former_slot(model);

	return has_newest(model) && !model_newest_is_old(model) &&
	       (former < 0 || model->versions.slots[former]->version == model->checkpoint.former_version);
}

bool checkpoint_has_written_for(const struct call *call, const struct model *model)
{
	return call->awaited && model->checkpoint.answered >= call->awaited && model->checkpoint.answer == 0;
}

int checkpoint_flush(struct call *call, struct model *model)
{
	struct checkpoint *checkpoint = &model->checkpoint;
	const uint64_t ticket = call_ticket(call);
	const bool is_updating = model->rollback.holds ? model->update.applying : model_is_updating(model);
	const struct slot_header *newest = versions_newest(&model->versions);
	/* Evaluators may go on changing the metadata, so one write is enough for that. */
	const bool is_saved = has_newest(model) ||
	                      (checkpoint_has_written_for(call, model) && newest && checkpoint->version >= newest->version);

	call->waits = model;
	if (!checkpoint_possible(call->service))
		return 0;
	if (!newest || is_saved || model_awaits_seed(model))
		return is_updating || on_disk_busy(model) ? CALL_WAIT : 0;
	if (checkpoint->answered >= ticket && checkpoint->answer != 0)
		return reason_set(&call->reason, checkpoint->answer, "nothing was changed, because step %" PRIu64 " of '%s' cannot be "
		                  "written first: %s", newest->step, model->name, checkpoint->error.text);
	if (!is_flushing(model) || checkpoint->flush_ask < ticket) {
		checkpoint->flush_ask = checkpoint->asked = ++call->service->asks;
		service_mark_changed(call->service, model);
	}
	return CALL_WAIT;
}

void checkpoint_hasten(struct service *service, struct model *model)
{
	if (checkpoint_possible(service))
		on_disk_ask(model, ++service->asks);
}

struct checkpoint_news checkpoint_news(const struct service *service)
{
	struct checkpoint_news news = { NULL, NULL };

	for (const struct model *model = service->models; model; model = model->next) {
		const struct checkpoint *checkpoint = &model->checkpoint;

		if (!model_has_name(model))
			continue;
		if (checkpoint->wall_us > 0 &&
		    (!news.latest || checkpoint->wall_us > news.latest->checkpoint.wall_us))
			news.latest = model;
		if (checkpoint->failure_count > 0 &&
		    (!news.failing || checkpoint->failure_count > news.failing->checkpoint.failure_count))
			news.failing = model;
	}
	return news;
}
