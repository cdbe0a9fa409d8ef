/*
 * See model_list.h.
 */
#include "daemon/core/catalog/model_list.h"

#include <assert.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/failpoint.h"
#include "daemon/core/state/due.h"
#include "daemon/core/state/service_state.h"

void service_include(struct service *service, struct model *model, struct model *predecessor)
{
	if (service->model_id_next <= model->id)
		service->model_id_next = model->id + 1;
	model->predecessor = predecessor;
	if (predecessor) {
		predecessor->successor = model;
		model_set_state(model, MODEL_ADAPTING);
	}
	LIST_INSERT_HEAD(&service->models, model, link);
	LIST_INSERT_HEAD(&service->by_id[model->id % MODEL_TABLE_SIZE], model, id_link);
	catalog_add_model(service, model);
}

void service_unlink(struct service *service, struct model *model)
{
	assert(model->state == MODEL_DRAINING && !model_is_pinned(model));
	LIST_REMOVE(model, link);
	LIST_REMOVE(model, id_link);
	catalog_drop_model(service, model);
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

	if (!entry)
		return;
	LIST_EACH (model, &entry->models, name_link) {
		const struct slot_header *newest = versions_newest(&model->versions);
		const struct stored_directory *directory;

		if (!model->facts.scored || !model_is_available(model) || !newest)
			continue;
		directory = catalog_directory(service, model->name);
		if (!directory ||
		    (directory->state == STORED_KNOWN && (directory->summary.run.id != model->facts.average_id ||
							  directory->summary.version != newest->version)))
			service_remove(service, model);
	}
}
