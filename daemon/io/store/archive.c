/*
 * Writes averages, sets aside those of another model, and removes what is too much. See archive.h.
 */
#include "daemon/io/store/archive.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/host.h"
#include "daemon/core/store/retention.h"
#include "daemon/io/store/generation.h"
#include "daemon/io/store/write.h"

enum { TEMPORARY_NAME_BYTES = RETENTION_NAME_BYTES + 5 };

/* An item, and its directory. */
struct archive_item {
	const struct files_place *place;
	const struct file_order *order;
	struct file_item *item;
	struct files_directory *directory;
	struct files_names steps; /* the steps that are on disk, as names without version */
};

/* Writes the item's sentence: at what a call has failed. */
static int failed(const struct archive_item *at, const char *what, const char *name)
{
	return files_failed(at->place, &at->item->reason, what, name);
}

/* ---- what is there ----------------------------------------------------------------------------------------------- */

static bool step_parse(const char *text, struct generation_name *ret_name)
{
	ret_name->version = 0;
	return retention_name_parse(text, &ret_name->step);
}

static const struct files_kind steps_kind = { "snapshots", step_parse };

/*
 * Moves the files of another average, or of steps that were taken back, out of the way: from "ema" into "ema.old-1790000000". The
 * daemon must not delete them. If they stayed, they would pass for files of the present training.
 */
static int steps_aside(struct archive_item *at)
{
	const char *path = at->item->directory, *slash = strrchr(path, '/');
	char aside[FILE_DIRECTORY_BYTES_MAX + 32], name[RETENTION_NAME_BYTES];
	const struct generation_name *steps = at->steps.items;
	size_t kept_count = 0;
	int directory, code;

	while (!at->item->starts && kept_count < at->steps.count && steps[kept_count].step <= at->order->step)
		kept_count++;
	if (kept_count == at->steps.count)
		return 0;
	snprintf(aside, sizeof aside, "%s.old-%" PRIu64, slash ? slash + 1 : path, at->order->wall_us / 1000000);
	code = files_directory_open_in(at->place, at->directory->parent, aside, true, &directory, &at->item->reason);
	if (code)
		return code;
	for (size_t i = kept_count; i < at->steps.count && !code; i++) {
		retention_name_write(steps[i].step, name);
		if (at->place->calls->renameat(at->directory->fd, name, directory, name) != 0)
			code = failed(at, "moving an earlier file aside,", name);
	}
	at->place->calls->close(directory);
	if (!code)
		at->steps.count = kept_count;
	return code;
}

/* Opens an item's directory, and leaves only its average's files of this step and earlier ones there. */
static int item_open(const struct files_place *place, struct files_directory *directory, const struct file_order *order,
                     struct file_item *item, struct archive_item *at)
{
	int code = files_directory_change(place, directory, item->directory, true, &item->reason);

	*at = (struct archive_item){ .place = place, .order = order, .item = item, .directory = directory };
	if (!code)
		code = files_names_list(place, at->directory->fd, &steps_kind, true, &at->steps, &item->reason);
	return code ? code : steps_aside(at);
}

/* ---- writing ----------------------------------------------------------------------------------------------------- */

/* Removes files that need not stay. If that fails, the item has a sentence as a warning, and no error: its own file is there. */
static void steps_thin(const struct archive_item *at)
{
	const struct file_item *item = at->item;
	size_t count = at->steps.count;
	uint64_t *steps = calloc(count + 1, sizeof *steps);
	bool *goes = calloc(count + 1, sizeof *goes);
	char name[RETENTION_NAME_BYTES];

	for (size_t i = 0; steps && i < count; i++)
		steps[i] = at->steps.items[i].step;
	if (steps && (count == 0 || steps[count - 1] != at->order->step))
		steps[count++] = at->order->step;
	if (steps && goes)
		(void)retention_thin(steps, count, item->interval, item->keep_count, goes);
	for (size_t i = 0; steps && goes && i < count; i++) {
		retention_name_write(steps[i], name);
		if (goes[i] && at->place->calls->unlinkat(at->directory->fd, name, 0) != 0 && errno != ENOENT)
			(void)failed(at, "an earlier file could not be removed,", name);
	}
	free(steps);
	free(goes);
}

static int file_write(const struct archive_item *at)
{
	const struct files_calls *calls = at->place->calls;
	const int directory = at->directory->fd;
	char name[RETENTION_NAME_BYTES], temporary[TEMPORARY_NAME_BYTES];
	const struct files_content content = { name, at->item->bytes, at->item->byte_count, NULL, NULL };
	int code;

	retention_name_write(at->order->step, name);
	snprintf(temporary, sizeof temporary, ".%s.tmp", name);
	code = files_file_write(at->place, directory, temporary, &content, &at->item->reason);
	if (!code && calls->renameat(directory, temporary, directory, name) != 0)
		code = failed(at, "renaming", name);
	if (code) {
		/* If this fails, the file is removed when the directory is next written to. */
		(void)calls->unlinkat(directory, temporary, 0);
		return code;
	}
	if (files_synchronise(at->place, directory) != 0) {
		code = failed(at, "synchronising the directory of", name);
		(void)calls->unlinkat(directory, name, 0);
	}
	return code;
}

static int item_write(const struct files_place *place, struct files_directory *directory, const struct file_order *order,
                      struct file_item *item)
{
	struct archive_item at;
	int code;

	if (atomic_load_explicit(place->abandons, memory_order_relaxed))
		return reason_set(&item->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	code = item_open(place, directory, order, item, &at);
	if (!code)
		code = file_write(&at);
	if (!code)
		steps_thin(&at);
	free(at.steps.items);
	return code;
}

/* Moves the files of later steps aside. */
static int item_back(const struct files_place *place, struct files_directory *directory, const struct file_order *order,
                     struct file_item *item)
{
	struct archive_item at;
	int code = item_open(place, directory, order, item, &at);

	item->step_left = at.steps.count > 0 ? at.steps.items[at.steps.count - 1].step : UINT64_MAX;
	free(at.steps.items);
	return code;
}

/* ---- orders ------------------------------------------------------------------------------------------------------ */

/* Does the items of an order, unless the model's checkpoints say that its files are another average's. */
static int items_do(const struct files_place *place, struct file_order *order,
                    int (*item_do)(const struct files_place *, struct files_directory *, const struct file_order *,
                                   struct file_item *))
{
	struct files_directory directory;
	int code = files_directory_open(place, "", true, &directory, &order->reason);

	if (!code)
		code = files_model_check(place, directory.root, order);
	for (uint32_t i = 0; i < order->count; i++) {
		struct file_item *item = &order->items[i];

		item->reason = order->reason;
		item->status = code ? code : item_do(place, &directory, order, item);
	}
	files_directory_close(place, &directory);
	return 0;
}

int files_archive_write(const struct files_place *place, struct file_order *order)
{
	return items_do(place, order, item_write);
}

int files_archive_back(const struct files_place *place, struct file_order *order)
{
	return items_do(place, order, item_back);
}

void files_archive_refuse(struct file_order *order)
{
	for (uint32_t i = 0; i < order->count; i++)
		order->items[i].status = reason_set(&order->items[i].reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
}

/* ---- removing ---------------------------------------------------------------------------------------------------- */

bool files_archive_has(const char *name, const char *profile)
{
	static const char mark[] = ".old-";
	const size_t bytes = strlen(profile);

	return strncmp(name, profile, bytes) == 0 && (name[bytes] == '\0' || strncmp(name + bytes, mark, strlen(mark)) == 0);
}

struct archive_removal {
	const struct files_place *place;
	const struct file_order *order;
	int directory;
};

static int profile_remove(void *context, const char *name)
{
	const struct archive_removal *removal = context;
	struct reason ignored;

	for (uint32_t i = 0; i < removal->order->count; i++)
		if (files_archive_has(name, removal->order->items[i].profile))
			(void)files_remove(removal->place, removal->directory, name, &ignored);
	return 0;
}

void files_archive_remove(const struct files_place *place, struct files_directory *directory, const struct file_order *order)
{
	char model[MODEL_NAME_BYTES_MAX + 1], path[FILE_DIRECTORY_BYTES_MAX];
	struct archive_removal removal = { .place = place, .order = order };
	struct reason ignored;
	const char *slash;

	if (order->count == 0 || !generation_directory_parse(order->directory, model))
		return;
	snprintf(path, sizeof path, "snapshots/%s", model);
	if (files_directory_change(place, directory, path, false, &ignored) != 0)
		return;
	removal.directory = directory->fd;
	(void)files_directory_list(place, directory->fd, path, profile_remove, &removal, &ignored);
	slash = strrchr(path, '/');
	/* This fails, and the directory stays, if it has averages of models called "MODEL/...". */
	(void)place->calls->unlinkat(directory->parent, slash + 1, AT_REMOVEDIR);
}
