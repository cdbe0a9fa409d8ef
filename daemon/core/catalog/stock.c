/*
 * Has the disk looked at, and chooses what goes. See stock.h.
 */
#include "daemon/core/catalog/stock.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/service/service_state.h"
#include "daemon/core/store/scored.h"

enum {
	SETTLE_MS = 5000,     /* from a change until it is looked at without being asked */
	AGAIN_MS = 3600000,   /* averages grow old */
	PATIENCE_MS = 1000,   /* so long a list waits for the disk; then it has what was known before */
};

/* ---- looking ----------------------------------------------------------------------------------------------------- */

static void look(struct service *service, const struct instant *now)
{
	struct file_order *order = calloc(1, sizeof *order);

	service->stock.due_ms = now->monotonic_ms + AGAIN_MS;
	if (!order)
		return;
	order->work = FILE_STOCK;
	order->wall_us = now->wall_us;
	service->stock.is_looking = true;
	service->stock.is_late = service->stock.is_outdated = false;
	service->stock.begun_ms = now->monotonic_ms;
	service->stock.written_count = service->counters.checkpoints_written;
	service->stray_count++;
	service->host.file_write(service->host.context, order);
}

bool stock_is_known(struct service *service, const struct instant *now)
{
	struct stock *stock = &service->stock;

	/* Without a state directory nothing is ever recovered. */
	if (!service->recovery.settled || service->stopping)
		return true;
	if (stock->is_looking)
		return stock->is_late;
	if (stock->begun_ms != 0 && !stock->is_outdated && stock->written_count == service->counters.checkpoints_written)
		return true;
	look(service, now);
	return !stock->is_looking;
}

void stock_forget(struct service *service, const char *model)
{
	struct stock *stock = &service->stock;
	size_t count = 0;

	for (size_t i = 0; i < stock->count; i++)
		if (strcmp(stock->items[i].model, model) != 0)
			stock->items[count++] = stock->items[i];
	stock->count = count;
}

void stock_outdate(struct service *service, const struct instant *now)
{
	service->stock.is_outdated = true;
	if (service->stock.due_ms == 0 || service->stock.due_ms > now->monotonic_ms + SETTLE_MS)
		service->stock.due_ms = now->monotonic_ms + SETTLE_MS;
}

uint64_t stock_due_ms(const struct service *service)
{
	const struct stock *stock = &service->stock;

	if (!service->recovery.settled || service->stopping)
		return UINT64_MAX;
	if (stock->is_looking)
		return stock->is_late ? UINT64_MAX : stock->begun_ms + PATIENCE_MS;
	return stock->due_ms;
}

void stock_tick(struct service *service, const struct instant *now)
{
	struct stock *stock = &service->stock;

	if (stock_due_ms(service) > now->monotonic_ms)
		return;
	if (stock->is_looking)
		stock->is_late = service->recovery.ended = true;
	else if (stock->due_ms == 0)
		stock_outdate(service, now);
	else
		look(service, now);
}

void stock_finish(struct service *service)
{
	free(service->stock.items);
	service->stock = (struct stock){ .items = NULL };
}

/* The index of the model's first directory, or where it would be. */
static size_t first_of(const struct stock *stock, const char *model)
{
	size_t first = 0, end = stock->count;

	while (first < end) {
		size_t middle = first + (end - first) / 2;

		if (strcmp(stock->items[middle].model, model) < 0)
			first = middle + 1;
		else
			end = middle;
	}
	return first;
}

const struct listed_directory *stock_aside(const struct service *service, const char *model)
{
	const struct stock *stock = &service->stock;
	const struct listed_directory *latest = NULL;

	for (size_t i = first_of(stock, model); i < stock->count && strcmp(stock->items[i].model, model) == 0; i++)
		if (stock->items[i].aside_s > 0)
			latest = &stock->items[i];
	return latest;
}

/* Adds the versions that are on disk for the model's scores, as "run42/net@1000". */
static void versions_add(const struct service *service, const char *model, struct stock_sum *sum)
{
	const struct stock *stock = &service->stock;
	char prefix[MODEL_NAME_BYTES_MAX + 2];
	const size_t bytes = (size_t)snprintf(prefix, sizeof prefix, "%s@", model);

	for (size_t i = first_of(stock, prefix); i < stock->count && strncmp(stock->items[i].model, prefix, bytes) == 0; i++) {
		const struct listed_directory *item = &stock->items[i];

		if (!scored_stays(service, item) || strchr(item->model + bytes, '@'))
			continue;
		sum->bytes += item->bytes;
		sum->aside_bytes += item->aside_s > 0 ? item->bytes : 0;
	}
}

struct stock_sum stock_sum(const struct service *service, const char *model)
{
	const struct stock *stock = &service->stock;
	struct stock_sum sum = { .bytes = 0 };

	for (size_t i = first_of(stock, model); i < stock->count && strcmp(stock->items[i].model, model) == 0; i++) {
		const struct listed_directory *item = &stock->items[i];

		sum.is_there = true;
		sum.bytes += item->bytes;
		sum.aside_bytes += item->aside_s > 0 ? item->bytes : 0;
		if (item->aside_s > sum.aside_s)
			sum.aside_s = item->aside_s;
	}
	versions_add(service, model, &sum);
	return sum;
}

/* ---- choosing ---------------------------------------------------------------------------------------------------- */

static bool is_spare(const struct listed_directory *item)
{
	return item->aside_s > 0 || (item->is_known && item->stored.unnamed);
}

/* The directory that is removed next, of those that count: the oldest spare one, or else the oldest of all. SIZE_MAX: none is left. */
static size_t oldest(const struct listed_directory *items, size_t count, const bool *counts)
{
	size_t best = SIZE_MAX;

	for (size_t i = 0; i < count; i++) {
		if (!counts[i])
			continue;
		if (best == SIZE_MAX || is_spare(&items[i]) > is_spare(&items[best]) ||
		    (is_spare(&items[i]) == is_spare(&items[best]) && items[i].changed_us < items[best].changed_us))
			best = i;
	}
	return best;
}

/* Of the directories that count, those that are too old go, and the oldest until the others take no more than they may. */
static void thin(const struct listed_directory *items, size_t count, bool *counts, uint64_t bytes_max, uint64_t wall_us_min,
                 enum stock_limit by_bytes, enum stock_limit by_age, enum stock_limit *ret_limits)
{
	uint64_t sum = 0;
	size_t left = 0;

	for (size_t i = 0; i < count; i++) {
		if (counts[i] && items[i].changed_us < wall_us_min) {
			ret_limits[i] = by_age;
			counts[i] = false;
		}
		sum += counts[i] ? items[i].bytes - items[i].kept_bytes : 0;
		left += counts[i];
	}
	for (; bytes_max > 0 && sum > bytes_max && left > 1; left--) {
		size_t i = oldest(items, count, counts);

		sum -= items[i].bytes - items[i].kept_bytes;
		ret_limits[i] = by_bytes;
		counts[i] = false;
	}
}

static uint64_t wall_us_min(uint64_t age_ms, uint64_t wall_us)
{
	return age_ms == 0 || age_ms > wall_us / 1000 ? 0 : wall_us - age_ms * 1000;
}

void stock_choose(const struct listed_directory *items, size_t count, const bool *is_used, const struct settings *settings,
                  uint64_t wall_us, enum stock_limit *ret_limits)
{
	bool *counts = calloc(count + 1, sizeof *counts);

	memset(ret_limits, 0, count * sizeof *ret_limits);
	for (size_t i = 0; counts && i < count; i++)
		counts[i] = !is_used[i] && is_spare(&items[i]) && items[i].bytes > items[i].kept_bytes;
	if (counts)
		thin(items, count, counts, settings->unnamed_bytes_max, wall_us_min(settings->unnamed_age_ms, wall_us),
		     STOCK_UNNAMED_MAX, STOCK_UNNAMED_AGE, ret_limits);
	for (size_t i = 0; counts && i < count; i++)
		counts[i] = !is_used[i] && ret_limits[i] == STOCK_STAYS && items[i].bytes > items[i].kept_bytes;
	if (counts)
		thin(items, count, counts, settings->ended_bytes_max, wall_us_min(settings->ended_age_ms, wall_us), STOCK_ENDED_MAX,
		     STOCK_ENDED_AGE, ret_limits);
	free(counts);
}

/* ---- what goes --------------------------------------------------------------------------------------------------- */

static const char *limit_name(enum stock_limit limit)
{
	switch (limit) {
	case STOCK_UNNAMED_MAX:
		return "unnamed-max";
	case STOCK_UNNAMED_AGE:
		return "unnamed-age";
	case STOCK_ENDED_MAX:
		return "ended-max";
	case STOCK_ENDED_AGE:
		return "ended-age";
	case STOCK_STAYS:
		break;
	}
	return "";
}

static void remove_one(struct service *service, const struct instant *now, const struct listed_directory *item,
                       enum stock_limit limit)
{
	const struct event about = {
		.severity = EVENT_NOTICE,
		.model = item->model,
		.step = item->is_known ? item->stored.step : UINT64_MAX,
		.pid = -1,
	};
	struct file_order *order = calloc(1, sizeof *order);

	/* The next look finds it as well. */
	if (!order)
		return;
	order->work = FILE_DISCARD;
	order->wall_us = now->wall_us;
	strcpy(order->directory, item->name);
	order->count = item->is_known && item->aside_s == 0 ? item->stored.profile_count : 0;
	for (uint32_t p = 0; p < order->count; p++)
		strcpy(order->items[p].profile, item->stored.profiles[p]);
	service_event_about(service, &about, "%s: %s goes from disk, %" PRIu64 " MiB that have not changed for %" PRIu64 " h "
	                    "(%s=)", item->model, item->aside_s > 0 ? "an average that was set aside" : "its average",
	                    (item->bytes - item->kept_bytes) >> 20, (now->wall_us - item->changed_us) / 3600000000,
	                    limit_name(limit));
	service->stray_count++;
	service->host.file_write(service->host.context, order);
}

/* Whether somebody trains or reads the directory's average, or is about to. */
static bool is_used(const struct service *service, const struct listed_directory *item)
{
	const struct left_model *left = item->aside_s == 0 ? left_find(service, item->model) : NULL;

	return item->aside_s == 0 && (!left || left->wanted || left->cause == LEFT_UNDECIDED ||
	                              service_find(service, item->model, strlen(item->model)));
}

static void limits_apply(struct service *service, const struct instant *now)
{
	const struct stock *stock = &service->stock;
	enum stock_limit *limits = calloc(stock->count + 1, sizeof *limits);
	bool *used = calloc(stock->count + 1, sizeof *used);

	for (size_t i = 0; limits && used && i < stock->count; i++)
		used[i] = is_used(service, &stock->items[i]) || scored_stays(service, &stock->items[i]);
	if (limits && used)
		stock_choose(stock->items, stock->count, used, &service->settings, now->wall_us, limits);
	for (size_t i = 0; limits && used && i < stock->count; i++)
		if (limits[i] != STOCK_STAYS)
			remove_one(service, now, &stock->items[i], limits[i]);
		else
			scored_clear(service, now, &stock->items[i]);
	free(limits);
	free(used);
}

void stock_listed(struct service *service, const struct instant *now, struct file_order *order)
{
	struct stock *stock = &service->stock;

	stock->is_looking = false;
	service->recovery.ended = true;
	if (order->status != 0) {
		service_event(service, EVENT_WARNING, NULL, order->status, "what is on disk cannot be looked at: %s",
		              order->reason.text[0] ? order->reason.text : status_text(order->status));
		free(order->directories);
		return;
	}
	free(stock->items);
	stock->items = order->directories;
	stock->count = order->directory_count;
	for (size_t i = 0; i < stock->count; i++) {
		const struct listed_directory *item = &stock->items[i];
		struct left_model *left = item->aside_s == 0 && item->is_known ? left_find(service, item->model) : NULL;

		if (left && left->cause != LEFT_UNDECIDED)
			left_describe(left, &item->stored);
	}
	if (!service->stopping)
		limits_apply(service, now);
}
