/*
 * Which models there are: how they come into the service, are found in it, and leave it.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

#include <assert.h>
#include <string.h>

#include "daemon/core/failpoint.h"

enum { EPOCHS_BETWEEN = 1 << 20 };

void service_epochs_pass(struct service *service, uint64_t epoch)
{
	if (epoch < INT64_MAX && service->epoch_next <= epoch + EPOCHS_BETWEEN)
		service->epoch_first = service->epoch_next = epoch + EPOCHS_BETWEEN + 1;
}

static struct model **id_place(const struct service *service, uint64_t id)
{
	return (struct model **)&service->by_id[id % MODEL_TABLE_SIZE];
}

struct model *service_find(const struct service *service, const char *name, size_t name_bytes)
{
	char text[MODEL_NAME_BYTES_MAX + 1];
	const struct catalog_entry *entry;

	if (text_copy((struct text){ .bytes = name, .count = name_bytes }, text, sizeof text) != 0 || strlen(text) != name_bytes)
		return NULL;
	entry = catalog_find(service, text);
	for (struct model *model = entry ? entry->models : NULL; model; model = model->name_next)
		if (model_has_name(model) && strcmp(model->name, text) == 0)
			return model;
	return NULL;
}

struct model *service_model(const struct service *service, uint64_t id)
{
	for (struct model *model = *id_place(service, id); model; model = model->id_next)
		if (model->id == id)
			return model;
	return NULL;
}

void service_peer_asks(struct service *service, uint64_t peer, uint64_t model)
{
	struct peer_place *place = &service->peers[peer % PEER_TABLE_SIZE];

	if (place->peer == 0)
		*place = (struct peer_place){ .peer = peer, .model = model };
	else if (place->peer == peer && model != 0 && place->model != model)
		place->model = place->model == 0 ? model : UINT64_MAX;
}

bool service_peer_forget(struct service *service, uint64_t peer, struct model **ret_model)
{
	struct peer_place *place = &service->peers[peer % PEER_TABLE_SIZE];
	const struct peer_place known = *place;

	if (known.peer != peer)
		return false;
	*place = (struct peer_place){ .peer = 0 };
	*ret_model = service_model(service, known.model);
	return known.model != UINT64_MAX;
}

void service_include(struct service *service, struct model *model, struct model *predecessor)
{
	struct model **place;

	if (service->model_id_next <= model->id)
		service->model_id_next = model->id + 1;
	model->predecessor = predecessor;
	if (predecessor) {
		predecessor->successor = model;
		model_set_state(model, MODEL_ADAPTING);
	}
	model->next = service->models;
	service->models = model;
	catalog_add_model(service, model);
	place = id_place(service, model->id);
	model->id_next = *place;
	*place = model;
}

void service_unlink(struct service *service, struct model *model)
{
	struct model **link = &service->models;

	assert(model->state == MODEL_DRAINING && !model_is_pinned(model));
	while (*link != model)
		link = &(*link)->next;
	*link = model->next;
	catalog_drop_model(service, model);
	for (link = id_place(service, model->id); *link != model;)
		link = &(*link)->id_next;
	*link = model->id_next;
	due_set(service, model, UINT64_MAX);
	model_destroy(model, &service->host);
}

void service_remove(struct service *service, struct model *model)
{
	if (model->state == MODEL_DRAINING)
		return;
	if (model->predecessor)
		model_detach(model);
	if (model->successor) {
		service_mark_changed(service, model->successor);
		model_detach(model->successor);
	}
	model_set_state(model, MODEL_DRAINING);
	catalog_outdate(service, model->name);
	/* The model may have to stay until its files are written, but averages no more. */
	growth_slots_forget(&model->growth);
	update_cancel(&model->update);
	/* If this daemon dies before it has given the model's memory back, the next one does so. */
	if (model->segments.head)
		model->segments.head->gone = HEAD_GONE;
	FAILPOINT("model-gone");
	service_mark_changed(service, model);
}

void service_mark_changed(struct service *service, struct model *model)
{
	if (model->changed)
		return;
	model->changed = true;
	model->changed_next = NULL;
	*service->changed_end = model;
	service->changed_end = &model->changed_next;
}

struct model *service_next_changed(struct service *service)
{
	struct model *model = service->changed;

	if (!model)
		return NULL;
	service->changed = model->changed_next;
	if (!service->changed)
		service->changed_end = &service->changed;
	model->changed = false;
	return model;
}

bool service_awaited(const struct service *service, uint64_t awaited)
{
	for (const struct waiting_request *waiting = service->waiting; waiting; waiting = waiting->next)
		if (waiting->awaited == awaited)
			return true;
	return false;
}
