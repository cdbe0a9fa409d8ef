/*
 * Exchanges directories. See return.h.
 */
#include "daemon/io/store/return.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/store/scored.h"
#include "daemon/core/host.h"
#include "daemon/core/store/generation_text.h"
#include "daemon/io/store/generation.h"
#include "daemon/io/store/directory.h"

/* ---- one directory ----------------------------------------------------------------------------------------------- */

/* The newest generation in a directory that can be read; NULL: there is none. To be freed by generation_free. */
static struct generation *newest_read(const struct files_place *place, int all, const char *directory)
{
	struct generation *generation = malloc(sizeof *generation);
	struct files_names names = { NULL, 0, 0 };
	bool is_read = false;
	struct reason ignored;
	int model;

	if (generation && files_directory_open_in(place, all, directory, false, &model, &ignored) == 0) {
		(void)files_names_list(place, model, &files_generations, false, &names, &ignored);
		for (size_t i = names.count; i-- > 0 && !is_read;)
			is_read = files_generation_read(place, model, &names.items[i], generation);
		place->calls->close(model);
	}
	free(names.items);
	if (is_read)
		return generation;
	free(generation);
	return NULL;
}

static void generation_free(struct generation *generation)
{
	if (generation)
		generation_finish(generation);
	free(generation);
}

/* What was set aside last of a model. */
struct latest {
	const char *model;
	uint64_t aside_s;
	size_t bytes; /* of the name: behind those of the same second stand "-2", "-3", ... */
	char name[FILES_ASIDE_NAME_BYTES];
};

static int latest_take(void *context, const char *name)
{
	struct latest *latest = context;
	char model[MODEL_NAME_BYTES_MAX + 1];
	const size_t bytes = strlen(name);
	uint64_t aside_s;

	if (!files_aside_parse(name, model, &aside_s) || strcmp(model, latest->model) != 0 || bytes >= sizeof latest->name)
		return 0;
	if (aside_s < latest->aside_s || (aside_s == latest->aside_s && (bytes < latest->bytes ||
	                                  (bytes == latest->bytes && strcmp(name, latest->name) < 0))))
		return 0;
	latest->aside_s = aside_s;
	latest->bytes = bytes;
	strcpy(latest->name, name);
	return 0;
}

static struct latest latest_find(const struct files_place *place, int all, const char *model)
{
	struct latest latest = { .model = model };
	struct reason ignored;

	(void)files_directory_list(place, all, "checkpoints", latest_take, &latest, &ignored);
	return latest;
}

bool files_gives_way(const struct files_place *place, int all, const char *directory)
{
	struct generation *average = newest_read(place, all, directory);
	const bool gives_way = average && average->step == 0 && average->seen && average->seen->count == 1 &&
	                       latest_find(place, all, average->model).bytes > 0;

	generation_free(average);
	return gives_way;
}

/* Puts a directory that was set aside in a model's place, and sets aside the one that is there. */
static int exchange(const struct files_place *place, int all, const char *latest, const char *directory, uint64_t wall_us,
                    struct reason *reason)
{
	const struct files_calls *calls = place->calls;
	char aside[FILES_ASIDE_NAME_BYTES];
	bool is_done = calls->exchange(all, latest, directory) == 0;

	snprintf(aside, sizeof aside, "%.*s%%%%old-%" PRIu64, GENERATION_DIRECTORY_BYTES - 1, directory, wall_us / 1000000);
	if (!is_done && errno != ENOENT && errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(place, reason, "exchanging", latest);
	if (files_name_aside(place, all, is_done ? latest : directory, aside) != 0 && errno != ENOENT)
		return files_failed(place, reason, "moving checkpoints aside into", aside);
	if (!is_done && calls->renameat(all, latest, all, directory) != 0)
		return files_failed(place, reason, "renaming", latest);
	if (files_synchronise(place, all) != 0)
		return files_failed(place, reason, "synchronising the directory of", directory);
	return 0;
}

/* ---- scored versions --------------------------------------------------------------------------------------------- */

struct versions_look {
	const struct files_place *place;
	int all;
	const char *model; /* the model whose average is back; NULL: the daemon starts */
	uint64_t wall_us;
	bool has_exchanged;
};

/*
 * Whether the average to which a version belongs was set aside. If not, it is that of a training which had begun anew when the daemon
 * died, and which may go on, although there is no checkpoint of it yet.
 */
static bool is_average_aside(const struct versions_look *look, const char *model, const struct generation *version)
{
	struct generation *average = newest_read(look->place, look->all, latest_find(look->place, look->all, model).name);
	const bool is_aside = average && average->facts.average_id == version->facts.average_id;

	generation_free(average);
	return is_aside;
}

/* Puts back a version that was set aside, if the average that is in place keeps it for its scores. */
static int version_return(void *context, const char *name)
{
	struct versions_look *look = context;
	char version[MODEL_NAME_BYTES_MAX + 1], model[MODEL_NAME_BYTES_MAX + 1], directory[GENERATION_DIRECTORY_BYTES];
	struct generation *average, *aside, *there;
	struct reason ignored;
	uint64_t aside_s, step;

	if (!files_aside_parse(name, version, &aside_s) || !scored_name_parse(version, model, &step) ||
	    (look->model && strcmp(model, look->model) != 0))
		return 0;
	generation_directory_write(model, directory);
	average = newest_read(look->place, look->all, directory);
	generation_directory_write(version, directory);
	there = newest_read(look->place, look->all, directory);
	aside = newest_read(look->place, look->all, name);
	if (average && aside && scored_returns(average, aside, there) && (look->model || !there || is_average_aside(look, model, there)))
		look->has_exchanged |= exchange(look->place, look->all, name, directory, look->wall_us, &ignored) == 0;
	generation_free(average);
	generation_free(there);
	generation_free(aside);
	return 0;
}

bool files_versions_return(const struct files_place *place, int all, const char *model, uint64_t wall_us)
{
	struct versions_look look = { place, all, model, wall_us, false };
	struct reason ignored;

	(void)files_directory_list(place, all, "checkpoints", version_return, &look, &ignored);
	return look.has_exchanged;
}

/* ---- the average ------------------------------------------------------------------------------------------------- */

/* An average that has given way stays in its place until the one that follows it has a checkpoint. */
static struct generation *former_read(const struct files_place *place, int all, const struct file_order *order)
{
	struct generation *average = newest_read(place, all, order->directory);
	char model[MODEL_NAME_BYTES_MAX + 1];

	if (average && average->facts.average_id != order->average_id && !files_gives_way(place, all, order->directory))
		return average;
	generation_free(average);
	return generation_directory_parse(order->directory, model) ? newest_read(place, all, latest_find(place, all, model).name) : NULL;
}

int files_aside_recognize(const struct files_place *place, struct file_order *order)
{
	struct generation *average = NULL;
	struct files_directory all;
	struct reason ignored;

	if (files_directory_open(place, "checkpoints", false, &all, &ignored) == 0)
		average = former_read(place, all.fd, order);
	files_directory_close(place, &all);
	order->recognized = SEEN_NOTHING;
	if (average) {
		order->generation = (struct generation_name){ .step = average->step, .version = average->version };
		order->recognized = seen_find(average->seen, average->step, order->weights, &order->step);
	}
	generation_free(average);
	return 0;
}

int files_model_return(const struct files_place *place, struct file_order *order)
{
	struct files_names names = { NULL, 0, 0 };
	char model[MODEL_NAME_BYTES_MAX + 1] = "";
	struct latest latest = { .bytes = 0 };
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, &order->reason);

	if (!code && generation_directory_parse(order->directory, model))
		latest = latest_find(place, all.fd, model);
	if (code == -ENOENT || (!code && latest.bytes == 0))
		code = reason_set(&order->reason, STATUS_ENOVERSION, "nothing that was set aside of '%s' is on disk", model);
	if (!code)
		code = exchange(place, all.fd, latest.name, order->directory, order->wall_us, &order->reason);
	if (!code)
		(void)files_versions_return(place, all.fd, model, order->wall_us);
	if (!code)
		code = files_directory_enter(place, &all, order->directory, false, &order->reason);
	if (!code)
		code = files_names_list(place, all.fd, &files_generations, false, &names, &order->reason);
	if (!code && names.count > 0)
		order->generation = names.items[names.count - 1];
	free(names.items);
	files_directory_close(place, &all);
	return code;
}
