/*
 * Chooses models that leave memory, and removes them. See ended.h.
 */
#include "daemon/core/catalog/ended.h"

#include <inttypes.h>
#include <stdlib.h>

#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

enum { UNUSED_MS = 60000 };

/* What becomes of a model that makes room. */
enum way { WAY_STAYS, WAY_TO_DISK, WAY_GONE };

void ended_use(struct model *model, uint64_t now_ms)
{
	model->ended.used_ms = now_ms;
}

/* ---- whether it has ended ---------------------------------------------------------------------------------------- */

static bool is_waited_for(const struct service *service, const struct model *model)
{
	for (const struct waiting_request *waiting = service->waiting; waiting; waiting = waiting->next)
		if (waiting->model == model->id)
			return true;
	return false;
}

static bool is_held(const struct model *model)
{
	for (uint32_t r = 0; r < model->world; r++)
		if (model->ranks[r].trainer.attached_peer != 0 || model->ranks[r].trainer.registered_peer != 0)
			return true;
	return false;
}

/* Whether anybody reads the model besides the daemon, which holds versions that are on their way to disk. */
static bool is_read(const struct model *model)
{
	for (uint32_t i = 0; i < model->versions.lease_count; i++)
		if (model->versions.leases[i].peer != VERSIONS_KEEPER)
			return true;
	return false;
}

/*
 * Whether an update is under way or due. A snapshot of a model with several ranks does not count: another rank may never push
 * its step.
 */
static bool is_updated(const struct model *model)
{
	const struct update *update = &model->update;

	return update->applying || update->awaits_votes || update->room_due_ms != 0 || (model->world == 1 && model_lag(model) > 0);
}

static bool has_ended(const struct service *service, const struct model *model)
{
	return model->serving && !model->removed && !model->predecessor && !model->successor && !model->recovers &&
	       !model->profile_change.geometry && !model->checkpoint.discarding && !is_updated(model) &&
	       !on_disk_fills(model) && !is_held(model) && !is_read(model) && !is_waited_for(service, model);
}

/*
 * Whether the model's newest version and all its facts are on disk. If several nodes average it together, the version before must be
 * there, too: all nodes may have to go back to it (checkpoint.c).
 */
static bool is_on_disk(const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);
	const struct checkpoint *checkpoint = &model->checkpoint;
	const int32_t former = model_former_slot(model);

	return newest && checkpoint->owns && !model_newest_is_old(model) && newest->version == checkpoint->version &&
	       model->saved_state.revision == checkpoint->facts &&
	       (former < 0 || model->versions.slots[former]->version == checkpoint->former_version);
}

static enum way way_of(const struct service *service, const struct model *model)
{
	/* Without a state directory nothing is ever recovered. */
	const bool has_disk = service->recovery.settled;

	if (!has_ended(service, model))
		return WAY_STAYS;
	/* A model of which nothing was averaged has nothing to write. */
	if (!versions_newest(&model->versions))
		return WAY_GONE;
	if (has_disk && model->checkpoint.failure_count == 0 && !model_newest_is_old(model))
		return WAY_TO_DISK;
	return model->facts.unnamed ? WAY_GONE : WAY_STAYS;
}

/* ---- going ------------------------------------------------------------------------------------------------------- */

/*
 * Removes a model. Gives its memory back at once, before any other memory is ordered; the rest goes before the entry point returns.
 */
static void go(struct service *service, struct model *model)
{
	service->recovery.ended = true;
	service_remove(service, model);
	model_memory_drop(model, &service->host);
}

/* Removes a model without writing it to disk. If an earlier version is there, it stays. */
static void go_for_good(struct service *service, struct model *model, const struct model *wanted)
{
	const struct event about = {
		.severity = EVENT_NOTICE,
		.kind = EVENT_MODEL_REMOVED,
		.model = model->name,
		.step = model->facts.has_step ? model->facts.step : UINT64_MAX,
		.pid = -1,
	};

	if (versions_newest(&model->versions) && model->checkpoint.owns && !left_end(service, model))
		return;
	service_event_about(service, &about, "%s: removed to make room for '%s': %s, its trainer has gone, and nobody reads it",
	                    model->name, wanted->name,
	                    versions_newest(&model->versions) ? "nobody gave it a name" : "nothing was averaged");
	go(service, model);
}

/* Marks a model to be removed as soon as everything of it is on disk. */
static void leave(struct service *service, struct model *model)
{
	model->ended.leaves = true;
	if (!is_on_disk(model))
		on_disk_ask(model, ++service->asks);
	service_mark_changed(service, model);
}

/* Keeps a model for another minute, because there is no memory to note that it is on disk. */
static void stay(const struct instant *now, struct model *model)
{
	model->ended.leaves = false;
	model->ended.used_ms = now->monotonic_ms;
	model->ended.due_ms = now->monotonic_ms + UNUSED_MS;
}

/* Has the disk looked at before a model goes: somebody may have removed its files, or unmounted their file system. */
static void look(struct service *service, const struct instant *now, struct model *model)
{
	struct file_order *order = calloc(1, sizeof *order);

	if (!order) {
		stay(now, model);
		return;
	}
	order->work = FILE_LOOK;
	order->model = model->id;
	order->wall_us = now->wall_us;
	order->generation = (struct generation_name){ model->checkpoint.step, model->checkpoint.version };
	generation_directory_write(model->name, order->directory);
	service->stray_count++;
	model->ended.is_sought = true;
	service->host.file_write(service->host.context, order);
}

void ended_looked(struct service *service, const struct instant *now, struct model *model, const struct file_order *order)
{
	model->ended.is_sought = false;
	if (!model->ended.leaves || way_of(service, model) != WAY_TO_DISK)
		return;
	if (order->status != 0) {
		service_event(service, EVENT_WARNING, model->name, order->status, "%s: its checkpoint of step %" PRIu64
		              " is not on disk any more, and is written again: %s", model->name, order->generation.step,
		              order->reason.text[0] ? order->reason.text : status_text(order->status));
		on_disk_lose(model);
		leave(service, model);
	} else if (!is_on_disk(model) || model->checkpoint.version != order->generation.version) {
		ended_settle(service, now, model);
	} else if (!left_end(service, model)) {
		stay(now, model);
	} else {
		service_event(service, EVENT_NOTICE, model->name, 0, "%s: its training has ended: step %" PRIu64 " is on disk, where it "
		              "is read when somebody asks for it, and %" PRIu64 " MiB of memory are free", model->name,
		              order->generation.step, model_bytes_held(model) >> 20);
		go(service, model);
	}
}

void ended_refuse(struct service *service, struct model *model, uint32_t rank)
{
	if (versions_newest(&model->versions))
		return;
	model->ended.is_refused = true;
	trainer_leave(&model->ranks[rank].trainer);
	service_mark_changed(service, model);
}

void ended_settle(struct service *service, const struct instant *now, struct model *model)
{
	struct ended *ended = &model->ended;

	if (way_of(service, model) != WAY_TO_DISK) {
		service->recovery.ended = service->recovery.ended || ended->leaves;
		*ended = (struct ended){ .used_ms = ended->used_ms, .is_sought = ended->is_sought, .is_refused = ended->is_refused };
		if (ended->is_refused && !versions_newest(&model->versions) && has_ended(service, model))
			service_remove(service, model);
		return;
	}
	if (!ended->is_over)
		ended->used_ms = now->monotonic_ms;
	ended->is_over = true;
	if (!is_on_disk(model) || on_disk_busy(model)) {
		ended->due_ms = 0;
		return;
	}
	ended->due_ms = ended->leaves ? 0 : ended->used_ms + UNUSED_MS;
	if (ended->due_ms > now->monotonic_ms)
		return;
	ended->due_ms = 0;
	ended->leaves = true;
	if (!ended->is_sought)
		look(service, now, model);
}

/* ---- making room ------------------------------------------------------------------------------------------------- */

/* Since when the average has stood still; 0: there never was one. */
static uint64_t published_us(const struct model *model)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	return newest ? newest->published_us : 0;
}

/* The model that gives way next for the wanted one, or NULL. */
static struct model *next(const struct service *service, const struct model *wanted, const struct model *other)
{
	struct model *best = NULL;
	bool best_is_own = false;

	for (struct model *model = service->models; model; model = model->next) {
		bool is_own;

		if (model == wanted || model == other || way_of(service, model) == WAY_STAYS)
			continue;
		is_own = owner_equal(&model->facts.owner, &wanted->facts.owner);
		if (!best || is_own > best_is_own ||
		    (is_own == best_is_own && published_us(model) <= published_us(best))) {
			best = model;
			best_is_own = is_own;
		}
	}
	return best;
}

static void all_stay(struct service *service)
{
	for (struct model *model = service->models; model; model = model->next)
		if (model->yields)
			model_yield(model, false);
}

static void all_go(struct service *service, const struct model *wanted)
{
	for (struct model *model = service->models; model; model = model->next) {
		if (!model->yields)
			continue;
		model_yield(model, false);
		if (way_of(service, model) == WAY_GONE) {
			go_for_good(service, model, wanted);
		} else {
			leave(service, model);
			service->room_comes = true;
		}
	}
}

/* Has models go until the model fits into all limits, and so many bytes are given back. */
static int make_room(struct service *service, struct model *model, const struct model *other, const struct model *replaced,
                     uint64_t bytes, struct reason *reason)
{
	int first = service_fits(service, model, other, replaced, reason), code = first;
	uint64_t given = 0;
	struct reason ignored;
	struct model *at;

	service->room_comes = false;
	if (!code && bytes == 0)
		return 0;
	while ((code || given < bytes) && (at = next(service, model, other)) != NULL) {
		given += model_bytes(at);
		model_yield(at, true);
		code = service_fits(service, model, other, replaced, &ignored);
	}
	if (code || given < bytes) {
		all_stay(service);
		return first ? first : STATUS_EMEMORY;
	}
	for (at = service->models; at; at = at->next) {
		if (!at->yields || given - model_bytes(at) < bytes)
			continue;
		model_yield(at, false);
		if (service_fits(service, model, other, replaced, &ignored) != 0)
			model_yield(at, true);
		else
			given -= model_bytes(at);
	}
	all_go(service, model);
	return 0;
}

int ended_make_room(struct service *service, struct model *model, const struct model *other, const struct model *replaced,
                    struct reason *reason)
{
	return make_room(service, model, other, replaced, 0, reason);
}

bool ended_give_back(struct service *service, struct model *model, uint64_t bytes)
{
	struct reason ignored;

	return bytes > 0 && make_room(service, model, NULL, NULL, bytes, &ignored) == 0;
}

bool ended_leave(struct service *service, struct model *model)
{
	if (way_of(service, model) != WAY_TO_DISK)
		return false;
	if (!model->ended.leaves)
		leave(service, model);
	return true;
}

bool ended_any_leaves(const struct service *service)
{
	for (const struct model *model = service->models; model; model = model->next)
		if (model->ended.leaves)
			return true;
	return false;
}
