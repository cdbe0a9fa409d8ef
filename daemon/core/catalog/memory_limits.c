/*
 * The memory of the models: how much they take and may take, what is ordered from the host, and what comes of it.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>

#include "daemon/core/model/owner.h"
#include "daemon/core/model/profile_change.h"

uint64_t service_memory_bytes(const struct service *service)
{
	uint64_t bytes = 0;

	for (const struct model *model = service->models; model; model = model->next)
		bytes += model_bytes_held(model);
	return bytes;
}

/* Counts the stages of every rank, attached or not, so that no rank of a model that is there is refused its stages. */
static uint64_t model_segment_count(const struct model *model)
{
	return 1 + model->slot_count + model->world +
	       (model->profile_change.slot_bytes_sum > 0 ? model->slot_count : 0) +
	       (model->old_average.memory.base != NULL) + (model->rollback.memory.bytes > 0);
}

/* A removed model's segments count until it is destroyed: until then somebody uses them. */
static int segments_check(const struct service *service, const struct model *model, struct reason *reason)
{
	uint64_t most = service->settings.segment_count_max, needed = model_segment_count(model), used = 0;

	for (const struct model *other = service->models; other; other = other->next)
		used += other != model && !other->yields ? model_segment_count(other) : 0;
	if (needed <= most && used <= most - needed)
		return 0;
	if (service->settings.open_file_count_max > 0)
		return reason_set(reason, STATUS_ELIMIT,
		                  "model '%s' needs %" PRIu64 " segments, and %" PRIu64 " of %" PRIu64 " are left, because the "
		                  "daemon may open %" PRIu64 " files: raise LimitNOFILE= of its unit (docker run --ulimit "
		                  "nofile=N; in a shell ulimit -Hn), and start it again",
		                  model->name, needed, most > used ? most - used : 0, most,
		                  service->settings.open_file_count_max);
	return reason_set(reason, STATUS_ELIMIT,
	                  "model '%s' needs %" PRIu64 " segments (one, %" PRIu32 " slots, %" PRIu32 " ranks%s), but %" PRIu64
	                  " of %" PRIu64 " (segments-max) are left: remove a model with 'emactl remove MODEL', or raise "
	                  "segments-max",
	                  model->name, needed, model->slot_count, model->world,
	                  model->profile_change.geometry ? ", and its old slots meanwhile" : "", most > used ? most - used : 0, most);
}

int service_memory_check(const struct service *service, const struct model *model, const struct model *replaced,
                         struct reason *reason)
{
	uint64_t most = service->settings.memory_bytes_max, needed = model_bytes(model), used = 0;

	for (const struct model *other = service->models; other; other = other->next)
		if (other != model && (other != replaced || other->removed))
			used += model_bytes_held(other);
	if (needed <= most && used <= most - needed) {
		int code = segments_check(service, model, reason);

		return code ? code : owner_memory_check(service, model, replaced, reason);
	}
	return reason_set(reason, STATUS_EMEMORY,
	                  "model '%s' needs %" PRIu64 " bytes (its weights have %" PRIu64 "%s), but %" PRIu64 " of %" PRIu64
	                  " (memory-max) are left: remove a model with 'emactl remove MODEL', or raise memory-max",
	                  model->name, needed, model->payload_bytes,
	                  model->profile_change.geometry ? ", and the old slots stay meanwhile" : "",
	                  most > used ? most - used : 0, most);
}

void service_limits_warn(const struct service *service)
{
	const struct settings *settings = &service->settings;
	uint64_t used = service_memory_bytes(service), count = 0, segments = 0;

	for (const struct model *model = service->models; model; model = model->next) {
		count += model_is_listed(model);
		segments += model_segment_count(model);
	}
	if (used > settings->memory_bytes_max)
		service_event(service, EVENT_WARNING, NULL, 0, "memory-max is %" PRIu64 " bytes now, and the models use %" PRIu64
		              ": they stay, and new ones are refused until 'emactl remove' has made room",
		              settings->memory_bytes_max, used);
	if (count > settings->model_count_max)
		service_event(service, EVENT_WARNING, NULL, 0, "models-max is %" PRIu64 " now, and there are %" PRIu64
		              " models: they stay, and new ones are refused until 'emactl remove' has made room",
		              settings->model_count_max, count);
	if (segments > settings->segment_count_max)
		service_event(service, EVENT_WARNING, NULL, 0, "segments-max is %" PRIu64 " now, and the models take %" PRIu64
		              ": they stay, and new ones are refused until 'emactl remove' has made room",
		              settings->segment_count_max, segments);
	owner_warn(service);
}

int service_order(struct service *service, const struct segment_order *order)
{
	struct segment_order *copy = malloc(sizeof *copy);

	if (!copy)
		return -ENOMEM;
	*copy = *order;
	service_order_take(service, copy);
	return 0;
}

void service_order_take(struct service *service, struct segment_order *order)
{
	for (uint32_t i = 0; !order->fills && i < order->count; i++) {
		enum segment_kind kind = order->epoch != 0 ? SEGMENT_STAGE
		                         : order->for_profile_change || order->for_rollback || i > 0 ? SEGMENT_SLOT
		                                                                     : SEGMENT_HEAD;

		order->memory[i].segment = segment_identity(service->host.random(service->host.context), kind);
	}
	if (!service->room_comes) {
		service->host.memory_make(service->host.context, order);
		return;
	}
	service->room_comes = false;
	order->next = service->orders_late;
	service->orders_late = order;
}
