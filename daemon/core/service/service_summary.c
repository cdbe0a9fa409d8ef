/*
 * The line in which the service says how it is. See service.h.
 */
#include "daemon/core/catalog/limits.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/service/service.h"
#include "daemon/core/state/service_state.h"

#include <inttypes.h>
#include <stdio.h>

#include "daemon/core/model/viewer.h"
#include "daemon/core/store/checkpoint.h"
#include "proto/util/quantity.h"

/* "12 s", "5 min", "3 h", "9 d": whole ones of the largest unit that makes two at least. */
static void age_text(uint64_t age_ms, char *text, size_t text_capacity)
{
	static const struct {
		uint64_t ms;
		const char *name;
	} units[] = { { 86400000, "d" }, { 3600000, "h" }, { 60000, "min" }, { 1000, "s" } };
	size_t u = 0;

	while (u < sizeof units / sizeof units[0] - 1 && age_ms < 2 * units[u].ms)
		u++;
	snprintf(text, text_capacity, "%" PRIu64 " %s", age_ms / units[u].ms, units[u].name);
}

void service_summary(const struct service *service, const struct instant *now, char *text, size_t text_capacity)
{
	const struct checkpoint_news news = checkpoint_news(service, &VIEWER_OF_ALL);
	uint64_t count = 0, step = 0;
	uint32_t lag = 0;
	char age[32];
	int bytes;

	LIST_EACH (model, &service->models, link) {
		const uint64_t *newest = model->state == MODEL_DRAINING ? NULL : model_newest_step(model);

		count += model_is_listed(model);
		if (newest && *newest > step)
			step = *newest;
		if (model_lag(model) > lag)
			lag = model_lag(model);
	}
	bytes = snprintf(text, text_capacity, "%" PRIu64 " model%s, step %" PRIu64 ", lag %" PRIu32 ", %s", count,
	                 count == 1 ? "" : "s", step, lag, quantity_size(service_memory_bytes(service)).text);
	if (bytes < 0 || (size_t)bytes >= text_capacity)
		return;
	if (service->loader->scan_error.text[0]) {
		snprintf(text + bytes, text_capacity - (size_t)bytes, ", models on disk cannot be read: %s",
		         service->loader->scan_error.text);
	} else if (news.failing) {
		snprintf(text + bytes, text_capacity - (size_t)bytes, ", checkpoint of %s failing: %s", news.failing->name,
		         news.failing->checkpoint.error.text);
	} else if (news.latest) {
		age_text(now->monotonic_ms - news.latest->checkpoint.since_ms, age, sizeof age);
		snprintf(text + bytes, text_capacity - (size_t)bytes, ", checkpoint %s ago", age);
	}
}
