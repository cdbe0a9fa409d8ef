/*
 * Looks into each directory of "checkpoints", and at the averages that were archived. See stock.h.
 */
#include "daemon/io/store/stock.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/host.h"
#include "daemon/core/store/generation_text.h"
#include "daemon/io/store/archive.h"
#include "daemon/io/store/generation.h"
#include "daemon/io/store/read.h"

/* ---- sizes ------------------------------------------------------------------------------------------------------- */

/* How much the files of one directory are, and when the newest was written. */
struct sum {
	const struct files_place *place;
	int directory;
	uint64_t bytes, written_us;
};

static int file_add(void *context, const char *name)
{
	struct sum *sum = context;
	uint64_t bytes, written_us;

	if (!files_file_look(sum->place, sum->directory, name, &bytes, &written_us))
		return 0;
	sum->bytes += bytes;
	if (written_us > sum->written_us)
		sum->written_us = written_us;
	return 0;
}

static struct sum directory_sum(const struct files_place *place, int parent, const char *name)
{
	struct sum sum = { .place = place };
	struct reason ignored;

	if (files_directory_open_in(place, parent, name, false, &sum.directory, &ignored) != 0)
		return sum;
	(void)files_directory_list(place, sum.directory, name, file_add, &sum, &ignored);
	place->calls->close(sum.directory);
	return sum;
}

/* ---- one model --------------------------------------------------------------------------------------------------- */

struct look {
	const struct files_place *place;
	int directory;
	struct listed_directory *item;
};

static void sum_take(const struct sum *sum, struct listed_directory *item)
{
	item->bytes += sum->bytes;
	if (sum->written_us > item->changed_us)
		item->changed_us = sum->written_us;
}

/* Adds a generation to the sum, also if it was set aside, or left half-written. */
static int generation_add(void *context, const char *name)
{
	const struct look *look = context;
	const struct sum sum = directory_sum(look->place, look->directory, name);

	sum_take(&sum, look->item);
	if (sum.bytes > 0 && files_is_marked(look->place, look->directory, name))
		look->item->kept_bytes += sum.bytes;
	return 0;
}

static int archived_add(void *context, const char *name)
{
	const struct look *look = context;

	for (uint32_t p = 0; p < look->item->stored.profile_count; p++) {
		if (files_archive_has(name, look->item->stored.profiles[p])) {
			const struct sum sum = directory_sum(look->place, look->directory, name);

			sum_take(&sum, look->item);
			break;
		}
	}
	return 0;
}

/* What a manifest says; false where it cannot be read. */
static bool manifest_look(const struct files_place *place, int directory, const struct generation_name *name,
                          struct stored_model *ret_stored)
{
	struct generation *generation = malloc(sizeof *generation);
	const bool is_read = generation && files_generation_read(place, directory, name, generation);

	if (is_read) {
		stored_model_write(generation, ret_stored);
		generation_finish(generation);
	}
	free(generation);
	return is_read;
}

/* Sums up one model. archived: any open directory in the state directory, by which the archived averages are reached. */
static void model_look(const struct files_place *place, int all, struct files_directory *archived, struct listed_directory *item)
{
	struct files_names names = { NULL, 0, 0 };
	struct look look = { .place = place, .item = item };
	char path[FILE_DIRECTORY_BYTES_MAX];
	struct reason ignored;

	if (files_directory_open_in(place, all, item->name, false, &look.directory, &ignored) != 0)
		return;
	(void)files_directory_list(place, look.directory, item->name, generation_add, &look, &ignored);
	(void)files_names_list(place, look.directory, &files_generations, false, &names, &ignored);
	for (size_t i = names.count; i-- > 0 && !item->is_known;)
		item->is_known = manifest_look(place, look.directory, &names.items[i], &item->stored);
	free(names.items);
	place->calls->close(look.directory);
	snprintf(path, sizeof path, "snapshots/%s", item->model);
	if (item->aside_s == 0 && item->is_known && files_directory_change(place, archived, path, false, &ignored) == 0) {
		look.directory = archived->fd;
		(void)files_directory_list(place, archived->fd, path, archived_add, &look, &ignored);
	}
	if (item->aside_s > 0)
		item->changed_us = item->aside_s * 1000000;
	else if (item->is_known)
		item->changed_us = item->stored.published_us;
}

/* ---- all of them ------------------------------------------------------------------------------------------------- */

struct stock_list {
	struct file_order *order;
	size_t capacity;
};

static int name_take(void *context, const char *name)
{
	struct stock_list *list = context;
	struct file_order *order = list->order;
	struct listed_directory item = { .bytes = 0 };

	if (strlen(name) >= sizeof item.name ||
	    (!generation_directory_parse(name, item.model) && !files_aside_parse(name, item.model, &item.aside_s)))
		return 0;
	strcpy(item.name, name);
	if (order->directory_count == list->capacity) {
		size_t capacity = list->capacity ? 2 * list->capacity : 16;
		struct listed_directory *items = reallocarray(order->directories, capacity, sizeof *items);

		if (!items)
			return -ENOMEM;
		order->directories = items;
		list->capacity = capacity;
	}
	order->directories[order->directory_count++] = item;
	return 0;
}

static int directories_compare(const void *a, const void *b)
{
	const struct listed_directory *left = a, *right = b;
	const int order = strcmp(left->model, right->model);

	return order ? order : (left->aside_s > right->aside_s) - (left->aside_s < right->aside_s);
}

int files_stock(const struct files_place *place, struct file_order *order)
{
	struct stock_list list = { .order = order };
	struct files_directory archived;
	int all = -1, code = files_directory_open(place, "", false, &archived, &order->reason);

	if (!code)
		code = files_directory_open_in(place, archived.root, "checkpoints", false, &all, &order->reason);
	if (!code)
		code = files_directory_list(place, all, "checkpoints", name_take, &list, &order->reason);
	if (!code && order->directory_count > 0)
		qsort(order->directories, order->directory_count, sizeof *order->directories, directories_compare);
	for (size_t i = 0; !code && i < order->directory_count; i++) {
		if (atomic_load_explicit(place->abandons, memory_order_relaxed))
			code = reason_set(&order->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
		else
			model_look(place, all, &archived, &order->directories[i]);
	}
	if (all >= 0)
		place->calls->close(all);
	files_directory_close(place, &archived);
	return code == -ENOENT ? 0 : code;
}
