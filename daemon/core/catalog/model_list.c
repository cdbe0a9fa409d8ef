/*
 * See model_list.h.
 */
#include "daemon/core/catalog/model_list.h"

#include <assert.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/failpoint.h"
#include "daemon/core/state/due.h"
#include "daemon/core/state/service_state.h"

static struct model **id_place(struct service *service, uint64_t id)
{
	return &service->by_id[id % MODEL_TABLE_SIZE];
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

void service_unload_stale(struct service *service, const char *base)
{
	const struct catalog_entry *entry = catalog_find(service, base);

	for (struct model *model = entry ? entry->models : NULL; model; model = model->name_next) {
		const struct slot_header *newest = versions_newest(&model->versions);
		const struct stored_directory *directory;

		if (!model->facts.scored || !model_is_available(model) || !newest)
			continue;
		directory = catalog_directory(service, model->name);
		if (!directory || (directory->state == STORED_KNOWN &&
		                   (directory->summary.run.id != model->facts.average_id || directory->summary.version != newest->version)))
			service_remove(service, model);
	}
}
