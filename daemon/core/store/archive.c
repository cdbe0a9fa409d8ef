/*
 * Orders the writing of averages that are due, and hears what became of it. See archive.h.
 */
#include "daemon/core/store/archive.h"

#include <errno.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"
#include "daemon/core/store/retention.h"

/* Of three slots one has the newest version, one is written by updates, and one is on its way to disk. In a fourth a version can wait. */
enum { SLOT_COUNT_MIN = 3, SLOT_COUNT_WAITING = 4 };

static void event(const struct service *service, enum event_severity severity, const struct model *model, uint64_t step,
                  const char *error, const char *format, ...) __attribute__((format(printf, 6, 7)));

static void event(const struct service *service, enum event_severity severity, const struct model *model, uint64_t step,
                  const char *error, const char *format, ...)
{
	char text[1024];
	struct event what = {
		.severity = severity,
		.model = model->name,
		.error = error,
		.text = text,
		.step = step,
		.pid = -1,
	};
	va_list arguments;

	va_start(arguments, format);
	(void)sentence_print(text, sizeof text, format, arguments);
	va_end(arguments);
	service->host.event(service->host.context, &what);
}

static bool has_directory(const struct service *service)
{
	return service->facts.state_dir && service->facts.state_dir[0];
}

int archive_check(const struct service *service, const struct model *model, const struct profile *profiles,
                  uint32_t profile_count, struct reason *reason)
{
	for (uint32_t p = 0; p < profile_count; p++) {
		if (profiles[p].schedule.snapshot == 0)
			continue;
		if (!has_directory(service))
			return reason_set(reason, STATUS_EPROFILE,
			                  "profile '%s' says snapshot=%" PRIu64 ", but this daemon has no directory to "
			                  "keep averages in: start emad with --state-dir DIR (or state-dir=DIR in "
			                  "emad.conf), or leave out snapshot=",
			                  profiles[p].name, profiles[p].schedule.snapshot);
		if (model->slot_count < SLOT_COUNT_MIN)
			return reason_set(reason, STATUS_EPROFILE,
			                  "profile '%s' says snapshot=%" PRIu64 ", for which a model needs %d slots, and "
			                  "'%s' has %" PRIu32 ": updates take two while another one is being written to "
			                  "disk; raise slots= in emad.conf, or leave out snapshot=",
			                  profiles[p].name, profiles[p].schedule.snapshot, SLOT_COUNT_MIN, model->name,
			                  model->slot_count);
	}
	return 0;
}

static struct archived_profile *find(struct model *model, const char *profile)
{
	return (struct archived_profile *)on_disk_archived(model, profile);
}

void archive_directory(const struct model *model, char ret_directory[ARCHIVE_DIRECTORY_BYTES_MAX])
{
	snprintf(ret_directory, ARCHIVE_DIRECTORY_BYTES_MAX, "snapshots/%s", model->name);
}

/* Forgets the profiles that the model no longer has: a later profile of the same name starts anew. */
static void profiles_sync(struct model *model)
{
	struct archive *archive = &model->archive;

	for (uint32_t i = 0; i < PROFILE_COUNT_MAX; i++)
		if (archive->profiles[i].profile[0] &&
		    geometry_profile(model->geometry, archive->profiles[i].profile) < 0)
			archive->profiles[i] = (struct archived_profile){ 0 };
	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		const struct profile *profile = &model->geometry->profiles[p];
		struct archived_profile *kept;

		if (profile->schedule.snapshot == 0 || find(model, profile->name))
			continue;
		kept = find(model, "");
		strcpy(kept->profile, profile->name);
	}
}

/* ---- waiting ----------------------------------------------------------------------------------------------------- */

static uint32_t bits_count(uint32_t bits)
{
	return (uint32_t)__builtin_popcount(bits);
}

static void skip(struct service *service, struct model *model, uint32_t profiles)
{
	service->counters.snapshots_skipped += bits_count(profiles);
	model->archive.skipped_count += bits_count(profiles);
}

static void waiting_clear(struct model *model)
{
	struct archive_waiting *waiting = &model->archive.waiting;

	if (waiting->pinned)
		versions_unpin(&model->versions, waiting->slot);
	*waiting = (struct archive_waiting){ 0 };
}

/* Lets the newest version wait for the disk, in place of an older one that waits already. */
static void waiting_set(struct service *service, struct model *model, uint32_t profiles)
{
	struct archive_waiting *waiting = &model->archive.waiting;

	if (waiting->version != 0)
		skip(service, model, waiting->profiles);
	waiting_clear(model);
	waiting->version = versions_newest(&model->versions)->version;
	waiting->slot = (uint32_t)model->versions.current;
	waiting->profiles = profiles;
	waiting->pinned = model->versions.slot_count >= SLOT_COUNT_WAITING &&
	                  versions_pin(&model->versions, waiting->slot) == 0;
}

/* ---- orders ------------------------------------------------------------------------------------------------------ */

static void item_make(const struct model *model, uint32_t p, uint32_t slot, struct file_item *item)
{
	const struct profile *profile = &model->geometry->profiles[p];
	const struct archived_profile *kept = on_disk_archived(model, profile->name);
	char directory[ARCHIVE_DIRECTORY_BYTES_MAX];

	archive_directory(model, directory);
	memset(item, 0, sizeof *item);
	snprintf(item->profile, sizeof item->profile, "%s", profile->name);
	snprintf(item->directory, sizeof item->directory, "%s/%s", directory, profile->name);
	item->bytes = model->segments.slots[slot].base + model->geometry->region_offsets[p];
	item->byte_count = model->geometry->images[p]->image_bytes;
	item->starts = !kept || !kept->has_step;
	item->interval = profile->schedule.snapshot;
	item->keep_count = profile->schedule.keep;
}

/* Says to which average the files belong, so that the host leaves those of another average alone. */
static void order_name(const struct model *model, struct file_order *order)
{
	generation_directory_write(model->name, order->directory);
	order->average_id = model->facts.average_id;
	order->starts = !model->checkpoint.owns;
}

/* Pins a slot and hands some of its profiles to the host. */
static int order_begin(struct service *service, const struct instant *now, struct model *model, uint32_t slot,
                       uint32_t profiles)
{
	struct archive *archive = &model->archive;
	int code;

	if (!archive->order)
		archive->order = calloc(1, sizeof *archive->order);
	code = archive->order ? versions_pin(&model->versions, slot) : -ENOMEM;
	if (code)
		return code;
	archive->order->work = FILE_ARCHIVE;
	archive->order->model = model->id;
	archive->order->step = model->versions.slots[slot]->step;
	archive->order->wall_us = now->wall_us;
	order_name(model, archive->order);
	archive->order->count = 0;
	for (uint32_t p = 0; p < model->geometry->profile_count; p++)
		if (profiles & 1U << p)
			item_make(model, p, slot, &archive->order->items[archive->order->count++]);
	archive->writing = true;
	archive->slot = slot;
	model_pin(model);
	service->host.file_write(service->host.context, archive->order);
	return 0;
}

/*
 * Whether no file may be begun: the daemon ends, or new slots are about to replace the model's. A daemon without a state directory may
 * have got the model from one that had one.
 */
static bool is_closed(const struct service *service, const struct model *model)
{
	return service->stopping || !has_directory(service) || model->state == MODEL_DRAINING || model->profile_change.made || (model->successor && model->successor->state == MODEL_INHERITING);
}

/* Orders these profiles of the newest version, or lets them wait for the disk. */
static void begin(struct service *service, const struct instant *now, struct model *model, uint32_t profiles)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	int code;

	if (profiles == 0)
		return;
	if (is_closed(service, model)) {
		skip(service, model, profiles);
		return;
	}
	if (on_disk_busy(model)) {
		waiting_set(service, model, profiles);
		return;
	}
	code = order_begin(service, now, model, (uint32_t)model->versions.current, profiles);
	if (!code)
		return;
	service->counters.snapshots_failed += bits_count(profiles);
	event(service, EVENT_ERROR, model, newest->step, status_name(code),
	      "%s: step %" PRIu64 " is not kept on disk: %s", model->name, newest->step, status_text(code));
}

void archive_published(struct service *service, const struct instant *now, struct model *model, uint64_t step_previous)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	uint32_t profiles = 0;

	profiles_sync(model);
	for (uint32_t p = 0; p < model->geometry->profile_count; p++)
		if (retention_due(newest->step, step_previous, model->geometry->profiles[p].schedule.snapshot))
			profiles |= 1U << p;
	begin(service, now, model, profiles);
}

void archive_adopted(struct service *service, const struct instant *now, struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	uint32_t profiles = 0;

	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		const struct profile *profile = &model->geometry->profiles[p];
		const struct archived_profile *kept = on_disk_archived(model, profile->name);

		if (profile->schedule.snapshot > 0 && !has_directory(service))
			event(service, EVENT_WARNING, model, UINT64_MAX, NULL, "%s/%s: snapshot=%" PRIu64 " is without effect, because "
			      "this daemon has no directory to keep averages in, as the one before had: start emad with "
			      "--state-dir DIR", model->name, profile->name, profile->schedule.snapshot);
		if (newest && kept && kept->has_step && newest->step > kept->step &&
		    retention_due(newest->step, kept->step, profile->schedule.snapshot))
			profiles |= 1U << p;
	}
	/* After a change of profiles the version that was due is gone, and the next one is written. */
	if (has_directory(service) && !model_newest_is_old(model))
		begin(service, now, model, profiles);
}

/* Orders the version that has waited, if no update has taken its slot. */
void archive_resume(struct service *service, const struct instant *now, struct model *model)
{
	const struct archive_waiting *waiting = &model->archive.waiting;

	if (waiting->version == 0 || on_disk_busy(model))
		return;
	if (is_closed(service, model) ||
	    model->versions.slots[waiting->slot]->version != waiting->version ||
	    order_begin(service, now, model, waiting->slot, waiting->profiles) != 0)
		skip(service, model, waiting->profiles);
	waiting_clear(model);
}

/* ---- results ----------------------------------------------------------------------------------------------------- */

static void item_take(struct service *service, struct model *model, const struct file_item *item)
{
	struct archived_profile *kept = find(model, item->profile);
	uint64_t step = model->archive.order->step;
	const char *why = item->reason.text[0] ? item->reason.text : status_text(item->status);

	if (item->status == 0) {
		service->counters.snapshots_written++;
		if (item->reason.text[0])
			event(service, EVENT_WARNING, model, step, NULL, "%s/%s: step %" PRIu64 " is on disk, but %s",
			      model->name, item->profile, step, why);
	} else if (item->status == STATUS_ESHUTDOWN) {
		skip(service, model, 1);
	} else {
		service->counters.snapshots_failed++;
		event(service, EVENT_ERROR, model, step, status_name(item->status),
		      "%s/%s: step %" PRIu64 " is not kept on disk: %s", model->name, item->profile, step, why);
	}
	if (!kept || item->status == STATUS_ESHUTDOWN)
		return;
	kept->error.text[0] = '\0';
	if (item->status != 0) {
		reason_set(&kept->error, item->status, "step %" PRIu64 ": %s", step, why);
		return;
	}
	/* From now on the files there are of this very average: a later daemon must not move them aside. */
	if (!kept->has_step)
		saved_state_outdate_disk(model);
	kept->has_step = true;
	kept->step = step;
}

void archive_written(struct service *service, const struct instant *now, struct model *model)
{
	struct archive *archive = &model->archive;
	uint64_t written_count = service->counters.snapshots_written;

	for (uint32_t i = 0; i < archive->order->count; i++)
		item_take(service, model, &archive->order->items[i]);
	archive->writing = false;
	versions_unpin(&model->versions, archive->slot);
	if (archive->skipped_count > 0 && service->counters.snapshots_written > written_count) {
		event(service, EVENT_WARNING, model, archive->order->step, NULL,
		      "%s: %" PRIu64 " averages were not kept on disk, because writing one takes longer than snapshot= "
		      "steps: make snapshot= larger", model->name, archive->skipped_count);
		archive->skipped_count = 0;
	}
	saved_state_note(model);
	archive_resume(service, now, model);
}

/* ---- going back -------------------------------------------------------------------------------------------------- */

void archive_back(struct service *service, const struct instant *now, struct model *model, uint64_t step)
{
	struct archive *archive = &model->archive;
	char directory[ARCHIVE_DIRECTORY_BYTES_MAX];
	struct file_order *order;

	if (archive->waiting.version != 0 && model->versions.slots[archive->waiting.slot]->step > step) {
		skip(service, model, archive->waiting.profiles);
		waiting_clear(model);
	}
	order = calloc(1, sizeof *order);
	if (!order)
		return; /* the host moves the files when the next average is archived */
	archive_directory(model, directory);
	order->work = FILE_UNARCHIVE;
	order->model = model->id;
	order->step = step;
	order->wall_us = now->wall_us;
	order_name(model, order);
	for (uint32_t i = 0; i < PROFILE_COUNT_MAX; i++) {
		const struct archived_profile *kept = &archive->profiles[i];
		struct file_item *item = &order->items[order->count];

		if (!kept->profile[0] || !((kept->has_step && kept->step > step) || archive->writing))
			continue;
		strcpy(item->profile, kept->profile);
		snprintf(item->directory, sizeof item->directory, "%s/%s", directory, kept->profile);
		order->count++;
	}
	if (order->count == 0) {
		free(order);
		return;
	}
	service->stray_count++;
	service->host.file_write(service->host.context, order);
}

void archive_went_back(struct service *service, struct model *model, const struct file_order *order)
{
	for (uint32_t i = 0; model && i < order->count; i++) {
		const struct file_item *item = &order->items[i];
		struct archived_profile *kept = find(model, item->profile);

		if (item->status != 0)
			event(service, EVENT_ERROR, model, order->step, status_name(item->status),
			      "%s/%s: averages of steps behind %" PRIu64 " are still among those that are kept: %s",
			      model->name, item->profile, order->step, item->reason.text);
		else if (kept && kept->has_step && item->step_left != UINT64_MAX)
			kept->step = item->step_left;
	}
	if (model)
		saved_state_note(model);
}
