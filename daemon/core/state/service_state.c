/*
 * See service_state.h.
 */
#include "daemon/core/state/service_state.h"

#include <stdarg.h>

enum { EPOCHS_BETWEEN = 1 << 20 };

void service_epochs_pass(struct service *service, uint64_t epoch)
{
	if (epoch < INT64_MAX && service->epoch_next <= epoch + EPOCHS_BETWEEN)
		service->epoch_first = service->epoch_next = epoch + EPOCHS_BETWEEN + 1;
}

struct model *service_model(const struct service *service, uint64_t id)
{
	LIST_EACH (model, &service->by_id[id % MODEL_TABLE_SIZE], id_link)
		if (model->id == id)
			return model;
	return NULL;
}

void service_peer_asks(struct service *service, uint64_t peer, uint64_t model)
{
	struct peer_place *place = &service->peers[peer % PEER_TABLE_SIZE];

	if (place->peer == 0)
		*place = (struct peer_place){.peer = peer, .model = model};
	else if (place->peer == peer && model != 0 && place->model != model)
		place->model = place->model == 0 ? model : UINT64_MAX;
}

bool service_peer_forget(struct service *service, uint64_t peer, struct model **ret_model)
{
	struct peer_place *place = &service->peers[peer % PEER_TABLE_SIZE];
	const struct peer_place known = *place;

	if (known.peer != peer)
		return false;
	*place = (struct peer_place){.peer = 0};
	*ret_model = service_model(service, known.model);
	return known.model != UINT64_MAX;
}

void service_mark_changed(struct service *service, struct model *model)
{
	if (model->changed)
		return;
	model->changed = true;
	STAILQ_INSERT_TAIL(&service->changed, model, changed_link);
}

struct model *service_next_changed(struct service *service)
{
	struct model *model = STAILQ_FIRST(&service->changed);

	if (!model)
		return NULL;
	STAILQ_REMOVE_HEAD(&service->changed, changed_link);
	model->changed = false;
	return model;
}

bool service_awaited(const struct service *service, uint64_t awaited)
{
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->awaited == awaited)
			return true;
	return false;
}

static void event_tell(const struct service *service, struct event event, const char *format, va_list arguments)
{
	char text[768];

	(void)sentence_print(text, sizeof text, format, arguments);
	event.text = text;
	event.origin = format;
	service->host.event(service->host.context, &event);
}

void service_event(const struct service *service, enum event_severity severity, const char *model, int code,
		   const char *format, ...)
{
	const struct event event = {
		.severity = severity,
		.model = model,
		.error = code ? status_name(code) : NULL,
		.step = UINT64_MAX,
		.pid = -1,
	};
	va_list arguments;

	va_start(arguments, format);
	event_tell(service, event, format, arguments);
	va_end(arguments);
}

void service_event_about(const struct service *service, const struct event *about, const char *format, ...)
{
	va_list arguments;

	va_start(arguments, format);
	event_tell(service, *about, format, arguments);
	va_end(arguments);
}
