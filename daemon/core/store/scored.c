/*
 * Writes scored versions, and removes them. See scored.h.
 */
#include "daemon/core/store/scored.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/service/call_state.h"
#include "daemon/core/service/service_state.h"

static const uint64_t DAY_US = UINT64_C(86400000000);

/* ---- names ------------------------------------------------------------------------------------------------------- */

bool scored_name_write(const char *model, uint64_t step, char ret_name[MODEL_NAME_BYTES_MAX + 1])
{
	return snprintf(ret_name, MODEL_NAME_BYTES_MAX + 1, "%s@%" PRIu64, model, step) <= MODEL_NAME_BYTES_MAX;
}

bool scored_name_parse(const char *name, char ret_model[MODEL_NAME_BYTES_MAX + 1], uint64_t *ret_step)
{
	const char *at = strrchr(name, '@');
	char *end;

	if (!at || at[1] < '0' || at[1] > '9')
		return false;
	*ret_step = strtoull(at + 1, &end, 10);
	snprintf(ret_model, MODEL_NAME_BYTES_MAX + 1, "%.*s", (int)(at - name), name);
	return !*end;
}

static bool is_of(const char *name, const char *model)
{
	char base[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	return scored_name_parse(name, base, &step) && strcmp(base, model) == 0;
}

/* What is known of a scored version on disk. All is 0 if there is none, or if the daemon has not looked at the disk yet. */
struct kept {
	uint64_t average_id, origin, published_us;
	bool is_trained; /* somebody trains on from it: it is a model like any other */
};

static struct kept kept_find(const struct service *service, const char *name)
{
	const struct model *read = service_find(service, name, strlen(name));
	const struct slot_header *newest = read ? versions_newest(&read->versions) : NULL;
	const struct left_model *left = left_find(service, name);

	if (read)
		return (struct kept){ read->facts.average_id, facts_origin(&read->facts), newest ? newest->published_us : 0,
		                      !read->facts.scored };
	if (left && left->is_known)
		return (struct kept){ left->average_id, left->stored.origin, left->stored.published_us, !left->stored.scored };
	return (struct kept){ 0 };
}

/* ---- writing ----------------------------------------------------------------------------------------------------- */

/* The manifest of a version as a model of its own. What is known of the whole model stays with that: its scores, its other versions. */
static char *manifest_text(const struct service *service, const struct model *model, uint32_t slot, struct scored *scored,
                           size_t *ret_bytes)
{
	struct generation *generation = malloc(sizeof *generation);
	char *text;

	if (!generation)
		return NULL;
	saved_state_generation(model, slot, generation);
	strcpy(generation->model, scored->name);
	generation->agent = service->facts.agent;
	generation->epoch = service->epoch_next - 1;
	generation->manifest = model_slot_geometry(model, slot)->manifest;
	generation->seen = NULL;
	generation->next_count = 0;
	for (uint32_t p = 0; p < generation->profile_count; p++)
		generation->profiles[p].has_snapshot = false;
	generation->facts.scored = true;
	generation->facts.scores = NULL;
	generation->facts.unnamed = false;
	generation->facts.rewound_count = 0;
	facts_ballot(&generation->facts, 0, 0);
	stored_model_write(generation, &scored->stored);
	text = generation_encode(generation, ret_bytes);
	free(generation);
	return text;
}

static int begin(struct call *call, struct model *model, uint32_t slot)
{
	const struct service *service = call->service;
	const struct slot_header *header = model->versions.slots[slot];
	struct scored *scored = &model->scored;
	struct file_order *order = calloc(1, sizeof *order);
	char *text = order ? manifest_text(service, model, slot, scored, &order->text_bytes) : NULL;
	int code = text ? versions_pin(&model->versions, slot) : -ENOMEM;

	if (code) {
		free(text);
		free(order);
		return code;
	}
	order->work = FILE_CHECKPOINT;
	order->model = model->id;
	order->wall_us = call->now->wall_us;
	order->text = text;
	order->generation = (struct generation_name){ header->step, header->version };
	/* An earlier version of this step gives way. If it is of another average, the host sets it aside, as it did with that average. */
	order->average_id = model->facts.average_id | GIVEN_UP_ANY;
	order->starts = true;
	order->unnamed = model->facts.unnamed || kept_find(service, scored->name).average_id == model->facts.average_id;
	order->founds = service->counters.checkpoints_written + service->counters.models_recovered == 0;
	order->keep_count = GENERATION_COUNT_MIN;
	generation_directory_write(scored->name, order->directory);
	on_disk_items(model, slot, order);
	free(scored->order);
	scored->order = order;
	scored->slot = slot;
	scored->asker = call->awaited;
	scored->writing = true;
	model_pin(model);
	service->host.file_write(service->host.context, order);
	return CALL_WAIT;
}

bool scored_is_there(const struct service *service, const struct model *model, const struct request *request)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct kept kept;

	if (!(request->present & REQUEST_HAS(published_us)) || !scored_name_write(model->name, request->step, name))
		return false;
	kept = kept_find(service, name);
	return !kept.is_trained && kept.origin == facts_origin(&model->facts) && kept.published_us == request->published_us;
}

int scored_write(struct call *call, struct model *model)
{
	const uint64_t step = call->request->step;
	struct service *service = call->service;
	struct scored *scored = &model->scored;
	const int32_t slot = versions_kept(&model->versions, step, NULL);
	const bool is_in_memory = slot >= 0 && model->versions.slots[slot]->step == step;
	const bool is_kept = scores_keep(model->facts.scores, step);
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct kept kept;

	if (!scored->writing && scored->asker != 0 && scored->asker == call->awaited) {
		scored->asker = 0;
		return reason_set(&call->reason, scored->order->status, "step %" PRIu64 " cannot be written to disk: %s", step,
		                  scored->order->reason.text[0] ? scored->order->reason.text : status_text(scored->order->status));
	}
	if (!scored_name_write(model->name, step, name))
		return reason_set(&call->reason, STATUS_ELIMIT, "the version would be called '%s@%" PRIu64 "', which is too long",
		                  model->name, step);
	kept = kept_find(service, name);
	/* The version on disk is the right one, unless a trainer that began again at an earlier step has averaged this step anew. */
	if (is_kept && (!is_in_memory || kept.average_id == 0 || kept.published_us == model->versions.slots[slot]->published_us))
		return 0;
	if (scored_is_there(service, model, call->request))
		return is_kept ? 0 : scores_note_kept(facts_scores(&model->facts), step);
	if (kept.is_trained)
		return reason_set(&call->reason, STATUS_EEXISTS, "the version would be called '%s', and there is another model of that name",
		                  name);
	if (!is_in_memory)
		return reason_set(&call->reason, STATUS_ENOVERSION, "step %" PRIu64 " of '%s' has gone from memory, and cannot be kept: "
		                  "watch(..., score=True) and 'emactl watch --score' write a version to disk before it is evaluated",
		                  step, model->name);
	if (!call->awaited)
		call->awaited = ++service->asks;
	call->waits = model;
	if (on_disk_busy(model))
		return CALL_WAIT;
	strcpy(scored->name, name);
	return begin(call, model, (uint32_t)slot);
}

/* Notes what is on disk under the version's name now, and removes what was read there before. */
static void note(struct service *service, const struct scored *scored)
{
	struct model *read = service_find(service, scored->name, strlen(scored->name));
	struct left_model *left;

	if (read && read->facts.scored)
		service_remove(service, read);
	if (!left_find(service, scored->name) && !left_add(service, scored->name))
		return;
	left = left_find(service, scored->name);
	left->cause = LEFT_ENDED;
	left_describe(left, &scored->stored);
}

void scored_written(struct service *service, struct model *model)
{
	struct scored *scored = &model->scored;
	struct file_order *order = scored->order;
	struct json_t *scores = facts_scores(&model->facts);

	scored->writing = false;
	versions_unpin(&model->versions, scored->slot);
	free(order->text);
	order->text = NULL;
	if (order->status == 0) {
		service->counters.checkpoints_written++;
		note(service, scored);
		order->status = scores ? scores_note_kept(scores, order->generation.step) : -ENOMEM;
		saved_state_change(model);
		return;
	}
	service->counters.checkpoints_failed++;
	service_event(service, EVENT_ERROR, model->name, order->status, "%s: step %" PRIu64 " is not kept for its score: %s",
	              model->name, order->generation.step,
	              order->reason.text[0] ? order->reason.text : status_text(order->status));
}

/* ---- removing ---------------------------------------------------------------------------------------------------- */

static void directory_discard(struct service *service, const struct instant *now, const char *directory, uint64_t average_id)
{
	struct file_order *order = calloc(1, sizeof *order);

	if (!order)
		return; /* scored_clear removes the directory later */
	order->work = FILE_DISCARD;
	order->wall_us = now->wall_us;
	order->average_id = average_id;
	strcpy(order->directory, directory);
	service->stray_count++;
	service->host.file_write(service->host.context, order);
}

/* Removes a scored version, unless somebody has begun to train on from it: then it is a model like any other. */
static void discard(struct service *service, const struct instant *now, const char *name)
{
	struct model *read = service_find(service, name, strlen(name));
	const struct kept kept = kept_find(service, name);
	char directory[GENERATION_DIRECTORY_BYTES];

	if (kept.is_trained)
		return;
	generation_directory_write(name, directory);
	if (read)
		service_remove(service, read);
	left_forget(service, name);
	directory_discard(service, now, directory, kept.average_id);
}

/*
 * Removes the version of a step. One that somebody reads or downloads stays for now, as does one that may belong to an average that was
 * set aside, too: scored_clear removes these later.
 */
static void step_discard(struct service *service, const struct instant *now, const struct model *model, uint64_t step)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct model *read;

	if (!scored_name_write(model->name, step, name) || kept_find(service, name).average_id != model->facts.average_id)
		return;
	read = service_find(service, name, strlen(name));
	if (!read || read->versions.lease_count == 0)
		discard(service, now, name);
}

void scored_settle(struct service *service, const struct instant *now, struct model *model)
{
	uint64_t step;

	while (scores_drop(model->facts.scores, &step))
		step_discard(service, now, model, step);
}

void scored_back(struct service *service, const struct instant *now, struct model *model, uint64_t step, bool sets_aside)
{
	uint64_t dropped;

	while (scores_drop_behind(model->facts.scores, step, &dropped))
		if (!sets_aside)
			step_discard(service, now, model, dropped);
}

/* Whether a directory was set aside, and has a scored version of the model. */
static bool is_aside_of(const struct listed_directory *item, const char *model)
{
	return item->aside_s > 0 && item->is_known && item->stored.scored && is_of(item->model, model);
}

void scored_forget(struct service *service, const struct instant *now, const char *model)
{
	struct left_model *next;

	for (struct left_model *left = service->recovery.left; left; left = next) {
		next = left->next;
		if (left->is_known && left->stored.scored && is_of(left->name, model))
			discard(service, now, left->name);
	}
	for (struct model *read = service->models; read; read = read->next)
		if (read->state != MODEL_DRAINING && read->facts.scored && is_of(read->name, model))
			discard(service, now, read->name);
	for (size_t i = 0; i < service->stock.count; i++)
		if (is_aside_of(&service->stock.items[i], model))
			directory_discard(service, now, service->stock.items[i].name, 0);
}

/* ---- back with its average --------------------------------------------------------------------------------------- */

/* How near a version is to an average: 2 where it is of that one, 1 where both have begun as the same average, else 0. */
static int nearness(const struct generation *average, const struct generation *version)
{
	if (!version)
		return 0;
	return version->facts.average_id == average->facts.average_id ? 2 : facts_origin(&version->facts) == facts_origin(&average->facts);
}

bool scored_returns(const struct generation *average, const struct generation *aside, const struct generation *there)
{
	return aside->facts.scored && (!there || there->facts.scored) && scores_keep(average->facts.scores, aside->step) &&
	       nearness(average, aside) > nearness(average, there);
}

void scored_returned(struct service *service, const char *model)
{
	for (size_t i = 0; i < service->stock.count; i++) {
		const char *name = service->stock.items[i].model;
		struct model *read = service_find(service, name, strlen(name));

		if (!is_aside_of(&service->stock.items[i], model) || kept_find(service, name).is_trained)
			continue;
		if (read)
			service_remove(service, read);
		left_forget(service, name);
		(void)left_add(service, name);
	}
}

/* ---- what is left ------------------------------------------------------------------------------------------------ */

/* Whether there is a model of which a scored version could have this name. */
static bool has_model(const struct service *service, const char *name)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t step;

	return scored_name_parse(name, model, &step) && (service_find(service, model, strlen(model)) || left_find(service, model));
}

bool scored_stays(const struct service *service, const struct listed_directory *item)
{
	return item->is_known && item->stored.scored && has_model(service, item->model);
}

bool scored_is_left(const struct service *service, const struct left_model *left)
{
	return (left->is_known ? left->stored.scored : left->cause == LEFT_ENDED) && has_model(service, left->name);
}

/* Whether an average of that origin was set aside under the model's name: it wants its scored versions when it comes back. */
static bool has_aside(const struct service *service, const struct model *model, uint64_t origin)
{
	for (size_t i = 0; i < service->stock.count; i++) {
		const struct listed_directory *item = &service->stock.items[i];

		if (item->is_known && item->stored.origin == origin && item->stored.average_id != model->facts.average_id &&
		    strcmp(item->model, model->name) == 0)
			return true;
	}
	return false;
}

static bool is_left_over(const struct service *service, const struct instant *now, const struct listed_directory *item)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	const struct model *model;
	uint64_t step;

	/* The version may be under evaluation, so it stays for a day. */
	if (!scored_stays(service, item) || item->kept_bytes > 0 || now->wall_us < item->changed_us + DAY_US ||
	    service_find(service, item->model, strlen(item->model)) || !scored_name_parse(item->model, name, &step))
		return false;
	/* The daemon knows the scores of models in memory alone. Without them it cannot tell which versions are kept, and removes none. */
	model = service_find(service, name, strlen(name));
	if (!model || !model_is_available(model) || model->scored.writing)
		return false;
	if (item->aside_s == 0 && scores_keep(model->facts.scores, step))
		return false;
	return item->stored.average_id == model->facts.average_id || !has_aside(service, model, item->stored.origin);
}

void scored_clear(struct service *service, const struct instant *now, const struct listed_directory *item)
{
	if (is_left_over(service, now, item))
		directory_discard(service, now, item->name, item->stored.average_id);
}
