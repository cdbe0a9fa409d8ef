/*
 * Goes through a model's checkpoints, from the newest to the oldest. See recovery.h.
 */
#include "daemon/io/store/recovery.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/host.h"
#include "daemon/io/store/generation.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/return.h"
#include "daemon/io/store/write.h"
#include "proto/wire/layout.h"

/* ---- aside ------------------------------------------------------------------------------------------------------- */

/* Writes why a generation is set aside beside its files, for the administrator who looks there later. The log says it, too. */
static void reason_write(const struct files_place *place, int model, const char *name, const char *why)
{
	char text[sizeof ((struct reason *)NULL)->text + 1];
	int bytes = snprintf(text, sizeof text, "%s\n", why), directory;
	const struct files_content content = { "reason.txt", (const uint8_t *)text, (uint64_t)bytes, NULL, NULL };
	struct reason ignored;

	if (files_directory_open_in(place, model, name, false, &directory, &ignored) != 0)
		return;
	(void)files_file_write(place, directory, content.name, &content, &ignored);
	place->calls->close(directory);
}

/* Sets a damaged generation aside. The order's sentence says what is wrong with it, and also if it cannot be moved. */
static void generation_aside(const struct files_place *place, int model, struct file_order *order)
{
	char name[GENERATION_NAME_BYTES], aside[FILES_ASIDE_NAME_BYTES];
	const struct reason why = order->reason;

	generation_name_write(&order->generation, name);
	snprintf(aside, sizeof aside, "%s.bad-%" PRIu64, name, order->wall_us / 1000000);
	reason_write(place, model, name, why.text);
	if (files_name_aside(place, model, name, aside) != 0)
		reason_set(&order->reason, 0, "%.300s (it stays in its place: %s)", why.text, strerror(errno));
	else if (files_synchronise(place, model) != 0)
		reason_set(&order->reason, 0, "%.300s (it may be back after a power cut: %s)", why.text, strerror(errno));
}

/* ---- finding ----------------------------------------------------------------------------------------------------- */

/* The newest generation of a step or an earlier one, older than a bound; false: none. */
static bool newest_until(const struct files_names *names, uint64_t step, struct generation_name *bound)
{
	for (size_t i = names->count; i-- > 0;) {
		if (generation_compare(&names->items[i], bound) >= 0 || names->items[i].step > step)
			continue;
		*bound = names->items[i];
		return true;
	}
	return false;
}

/* Reads the manifest of the order's generation. If the manifest is damaged, the generation goes aside. */
static int generation_look(const struct files_place *place, int model, struct file_order *order)
{
	char name[GENERATION_NAME_BYTES];
	int directory, code;

	generation_name_write(&order->generation, name);
	code = files_directory_open_in(place, model, name, false, &directory, &order->reason);
	if (code == -ENOTDIR || code == -ELOOP)
		code = STATUS_ECORRUPT;
	if (!code) {
		code = files_manifest_read(place, directory, &order->text, &order->text_bytes, &order->reason);
		place->calls->close(directory);
	}
	if (code == STATUS_ECORRUPT)
		generation_aside(place, model, order);
	return code;
}

/* For a model that was found on disk, and is not there now. Fails if its file system was unmounted, which may still have it. */
static int place_check(const struct files_place *place, struct reason *reason)
{
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, reason);

	files_directory_close(place, &all);
	return code == -ENOENT ? files_gone(place, reason) : code;
}

int files_generation_seek(const struct files_place *place, struct file_order *order)
{
	struct files_names names = { NULL, 0, 0 };
	struct files_directory model;
	int code = files_model_open(place, order->directory, &model, &order->reason);

	if (!code)
		code = files_names_list(place, model.fd, &files_generations, false, &names, &order->reason);
	if (code == -ENOENT || (!code && !newest_until(&names, order->step, &order->generation))) {
		files_names_tell(&names, &order->reason);
		code = code && order->model == 0 ? place_check(place, &order->reason) : 0;
	} else if (!code) {
		code = generation_look(place, model.fd, order);
	}
	files_directory_close(place, &model);
	free(names.items);
	return code;
}

struct model_names {
	char **items;
	size_t count, capacity;
	bool has_aside; /* something was set aside of a model */
};

static int model_name_take(void *context, const char *name)
{
	struct model_names *names = context;
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t aside_s;

	if (!generation_directory_parse(name, model)) {
		names->has_aside |= files_aside_parse(name, model, &aside_s);
		return 0;
	}
	if (names->count == names->capacity) {
		size_t capacity = names->capacity ? 2 * names->capacity : 64;
		char **items = reallocarray(names->items, capacity, sizeof *items);

		if (!items)
			return -ENOMEM;
		names->items = items;
		names->capacity = capacity;
	}
	names->items[names->count] = strdup(name);
	return names->items[names->count] ? (names->count++, 0) : -ENOMEM;
}

static int model_names_compare(const void *a, const void *b)
{
	return strcmp(*(char *const *)a, *(char *const *)b);
}

static void model_names_finish(struct model_names *names)
{
	while (names->count > 0)
		free(names->items[--names->count]);
	free(names->items);
	*names = (struct model_names){ NULL, 0, 0, false };
}

int files_models_list(const struct files_place *place, struct file_order *order)
{
	struct model_names names = { NULL, 0, 0, false };
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, &order->reason);

	order->vacant = code == -ENOENT;
	if (order->vacant)
		order->reason.text[0] = '\0';
	if (!code)
		code = files_directory_list(place, all.fd, "checkpoints", model_name_take, &names, &order->reason);
	if (!code && names.has_aside && files_versions_return(place, all.fd, NULL, order->wall_us)) {
		model_names_finish(&names);
		code = files_directory_list(place, all.fd, "checkpoints", model_name_take, &names, &order->reason);
	}
	/*
	 * The models that were found count as written from now on. An earlier daemon may have been killed before it synchronised
	 * their names.
	 */
	if (!code && files_synchronise(place, all.fd) != 0)
		(void)files_failed(place, &order->reason, "models may be gone after a power cut: synchronising", "checkpoints");
	files_directory_close(place, &all);
	if (code) {
		model_names_finish(&names);
		return order->vacant ? 0 : code;
	}
	if (names.count > 0)
		qsort(names.items, names.count, sizeof *names.items, model_names_compare);
	order->names = names.items;
	order->name_count = names.count;
	return 0;
}

/* ---- reading ----------------------------------------------------------------------------------------------------- */

static int item_fill(const struct files_place *place, int directory, const struct file_item *item,
                     struct reason *reason)
{
	char name[GENERATION_FILE_NAME_BYTES];
	uint64_t bytes;
	int fd, code;

	generation_file_name(item->profile, name);
	code = files_file_open(place, directory, name, &bytes, &fd, reason);
	if (code)
		return code;
	if (bytes != item->byte_count)
		code = reason_set(reason, STATUS_ECORRUPT, "%s has %" PRIu64 " bytes, the manifest says %" PRIu64,
		                  name, bytes, item->byte_count);
	if (!code)
		code = files_bytes_read(place, fd, name, item->target, bytes, reason);
	place->calls->close(fd);
	if (!code && layout_checksum(item->target, bytes) != item->checksum)
		code = reason_set(reason, STATUS_ECORRUPT, "%s is damaged: its checksum is %016" PRIx64
		                  ", the manifest says %016" PRIx64, name, layout_checksum(item->target, bytes),
		                  item->checksum);
	return code;
}

/*
 * Synchronises the names in a generation and beside it, because it counts as written from now on. The daemon that wrote it may have died
 * before it did so. files_models_list has synchronised the model's own name.
 */
static void names_settle(const struct files_place *place, int model, int directory, struct file_order *order)
{
	if (files_synchronise(place, directory) != 0 || files_synchronise(place, model) != 0)
		(void)files_failed(place, &order->reason, "it may be gone after a power cut: synchronising the directory of",
		                   order->directory);
}

int files_generation_fill(const struct files_place *place, struct file_order *order)
{
	char name[GENERATION_NAME_BYTES];
	struct files_directory model;
	int directory, code = files_model_open(place, order->directory, &model, &order->reason);

	generation_name_write(&order->generation, name);
	if (!code)
		code = files_directory_open_in(place, model.fd, name, false, &directory, &order->reason);
	if (!code) {
		for (uint32_t i = 0; i < order->count && !code; i++)
			code = item_fill(place, directory, &order->items[i], &order->reason);
		if (!code)
			names_settle(place, model.fd, directory, order);
		place->calls->close(directory);
	}
	if (code == STATUS_ECORRUPT)
		generation_aside(place, model.fd, order);
	files_directory_close(place, &model);
	return code;
}

int files_generation_bad(const struct files_place *place, struct file_order *order)
{
	struct files_directory model;
	int code = files_model_open(place, order->directory, &model, &order->reason);

	if (!code)
		generation_aside(place, model.fd, order);
	files_directory_close(place, &model);
	return code;
}
