/*
 * Writes a directory for each checkpoint. See checkpoint.h.
 */
#include "daemon/io/store/checkpoint.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/failpoint.h"
#include "daemon/core/host.h"
#include "daemon/core/store/retention.h"
#include "daemon/io/store/archive.h"
#include "daemon/io/store/generation.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/return.h"
#include "daemon/io/store/write.h"

static const char MANIFEST_NEW[] = ".manifest.json.tmp";

/* ---- aside ------------------------------------------------------------------------------------------------------- */

struct removal {
	const struct files_place *place;
	int directory;
};

/* Removes a checkpoint that was set aside, by its name: "...-....bad-1790000000". */
static int aside_remove(void *context, const char *name)
{
	const struct removal *removal = context;
	char inner[GENERATION_NAME_BYTES];
	struct generation_name generation;
	struct reason ignored;

	if (strlen(name) < sizeof inner || name[sizeof inner - 1] != '.')
		return 0;
	snprintf(inner, sizeof inner, "%.*s", (int)sizeof inner - 1, name);
	if (generation_name_parse(inner, &generation) && !files_is_marked(removal->place, removal->directory, name))
		(void)files_remove(removal->place, removal->directory, name, &ignored);
	return 0;
}

/* Removes a directory of generations, the oldest first, but keeps marked ones. False if anything is left of it. */
static bool model_remove(const struct files_place *place, int all, const char *model)
{
	struct files_names names = { NULL, 0, 0 };
	char name[GENERATION_NAME_BYTES];
	struct removal removal = { .place = place };
	struct reason ignored;
	int code = files_directory_open_in(place, all, model, false, &removal.directory, &ignored);

	if (code)
		return code == -ENOENT;
	(void)files_directory_list(place, removal.directory, model, aside_remove, &removal, &ignored);
	if (files_names_list(place, removal.directory, &files_generations, true, &names, &ignored) == 0)
		for (size_t i = 0; i < names.count; i++) {
			generation_name_write(&names.items[i], name);
			if (!files_is_marked(place, removal.directory, name))
				(void)files_generation_remove(place, removal.directory, &names.items[i], &ignored);
		}
	free(names.items);
	place->calls->close(removal.directory);
	return place->calls->unlinkat(all, model, AT_REMOVEDIR) == 0;
}

struct asides {
	const struct files_place *place;
	int all;
	const char *model;
	uint32_t gone_count, left_count;
};

static int model_aside_remove(void *context, const char *name)
{
	struct asides *asides = context;
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t aside_s;

	if (!files_aside_parse(name, model, &aside_s) || strcmp(model, asides->model) != 0)
		return 0;
	if (model_remove(asides->place, asides->all, name))
		asides->gone_count++;
	else
		asides->left_count++;
	return 0;
}

/* Removes what was set aside of a model, but for marked generations. */
static struct asides asides_remove(const struct files_place *place, int all, const char *directory)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct asides asides = { .place = place, .all = all, .model = model };
	struct reason ignored;

	if (generation_directory_parse(directory, model))
		(void)files_directory_list(place, all, "checkpoints", model_aside_remove, &asides, &ignored);
	return asides;
}

/*
 * Sets aside a directory of generations, which are of another average, or of a removed model. If nobody gave the model a name, or if
 * the average has had no update and would displace one, only marked generations stay. Else this directory stays, and what was set aside
 * under the name before goes.
 */
static int model_aside(const struct files_place *place, int all, const char *name, struct file_order *order)
{
	char aside[FILES_ASIDE_NAME_BYTES];
	bool is_gone = (order->unnamed || files_gives_way(place, all, name)) && model_remove(place, all, name);

	snprintf(aside, sizeof aside, "%.*s%%%%old-%" PRIu64, GENERATION_DIRECTORY_BYTES - 1, order->directory,
	         order->wall_us / 1000000);
	if (!is_gone)
		order->gone_count += asides_remove(place, all, order->directory).gone_count;
	if (!is_gone && files_name_aside(place, all, name, aside) != 0)
		return files_failed(place, &order->reason, "moving earlier checkpoints aside into", aside);
	if (files_synchronise(place, all) != 0)
		return files_failed(place, &order->reason, "synchronising the directory of", aside);
	return 0;
}

static int generation_aside(const struct files_place *place, int directory, const char *there, const char *name,
                            struct file_order *order)
{
	char aside[FILES_ASIDE_NAME_BYTES];

	snprintf(aside, sizeof aside, "%s.old-%" PRIu64, name, order->wall_us / 1000000);
	if (files_name_aside(place, directory, there, aside) != 0)
		return files_failed(place, &order->reason, "moving an earlier checkpoint aside into", aside);
	return 0;
}

/*
 * Sets aside generations of later versions than the one that is to be written. The daemon could not read them at its start, or took them
 * for failed, and went on from an earlier one. The next daemon would take them for the newest. A generation of the very same name stays
 * until the new one takes its place: an earlier daemon may have died before it could note it.
 */
static int later_aside(const struct files_place *place, int directory, struct file_order *order, struct files_names *names)
{
	char name[GENERATION_NAME_BYTES];

	while (!order->is_former && names->count > 0 && names->items[names->count - 1].version >= order->generation.version) {
		const struct generation_name *last = &names->items[names->count - 1];
		int code = 0;

		generation_name_write(last, name);
		if (last->version != order->generation.version || last->step != order->generation.step)
			code = generation_aside(place, directory, name, name, order);
		if (code)
			return code;
		names->count--;
	}
	return 0;
}

/*
 * Discards a model's checkpoints. Sets them aside before it removes them, so that the name is free at once, also after a crash. Marked
 * ones stay aside, and the order's sentence says so.
 */
static int model_discard(const struct files_place *place, int all, struct file_order *order)
{
	char aside[FILES_ASIDE_NAME_BYTES];
	uint32_t left_count;

	snprintf(aside, sizeof aside, "%.*s%%%%old-%" PRIu64, GENERATION_DIRECTORY_BYTES - 1, order->directory,
	         order->wall_us / 1000000);
	if (files_name_aside(place, all, order->directory, aside) != 0 && errno != ENOENT)
		return files_failed(place, &order->reason, "moving checkpoints aside into", aside);
	if (files_synchronise(place, all) != 0)
		return files_failed(place, &order->reason, "synchronising the directory of", aside);
	left_count = asides_remove(place, all, order->directory).left_count;
	if (left_count > 0)
		reason_set(&order->reason, 0, "checkpoints of a removed model stay on disk, because somebody has marked them or they cannot "
		           "be removed: 'checkpoints/%s'", aside);
	return 0;
}

int files_model_discard(const struct files_place *place, struct file_order *order)
{
	struct files_directory all;
	int code = files_directory_open(place, "checkpoints", false, &all, &order->reason);

	if (!code && order->average_id != 0)
		code = files_model_check(place, all.root, order);
	if (!code && order->all)
		code = model_discard(place, all.fd, order);
	else if (!code)
		order->remains = !model_remove(place, all.fd, order->directory);
	if (!code && !order->remains)
		files_archive_remove(place, &all, order);
	files_directory_close(place, &all);
	if (code != -ENOENT)
		return code;
	order->reason.text[0] = '\0';
	return 0;
}

/* ---- one generation ---------------------------------------------------------------------------------------------- */

static int manifest_write(const struct files_place *place, int directory, const char *name, struct file_order *order)
{
	struct files_content manifest = { FILES_MANIFEST, (const uint8_t *)order->text, 0, NULL, NULL };
	struct generation_file files[PROFILE_COUNT_MAX];

	for (uint32_t i = 0; i < order->count; i++)
		files[i] = (struct generation_file){ order->items[i].profile, order->items[i].byte_count,
		                                     order->items[i].checksum };
	manifest.byte_count = generation_text_end(order->text, order->text_bytes, files, order->count);
	return files_file_write(place, directory, name, &manifest, &order->reason);
}

/* The files of all profiles, then the manifest with their checksums. */
static int contents_write(const struct files_place *place, int directory, struct file_order *order)
{
	int code = 0;

	for (uint32_t i = 0; i < order->count && !code; i++) {
		struct file_item *item = &order->items[i];
		char name[GENERATION_FILE_NAME_BYTES];
		const struct files_content content = { name, item->bytes, item->byte_count, &item->checksum,
		                                       &order->written_bytes };

		generation_file_name(item->profile, name);
		code = files_file_write(place, directory, name, &content, &order->reason);
	}
	if (!code)
		code = manifest_write(place, directory, FILES_MANIFEST, order);
	if (!code && files_synchronise(place, directory) != 0)
		code = files_failed(place, &order->reason, "synchronising the directory of", FILES_MANIFEST);
	return code;
}

/* Gives the generation its name, and sets aside one that has it. The name is never free, if the file system can exchange names. */
static int generation_name(const struct files_place *place, int directory, const char *temporary, const char *name,
                           struct file_order *order)
{
	const struct files_calls *calls = place->calls;

	if (calls->renameat(directory, temporary, directory, name) == 0)
		return 0;
	if (errno != ENOTEMPTY && errno != EEXIST)
		return files_failed(place, &order->reason, "renaming", name);
	if (calls->exchange(directory, temporary, name) == 0)
		return generation_aside(place, directory, temporary, name, order);
	if (errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(place, &order->reason, "exchanging", name);
	if (generation_aside(place, directory, name, name, order) != 0)
		return -errno;
	if (calls->renameat(directory, temporary, directory, name) != 0)
		return files_failed(place, &order->reason, "renaming", name);
	return 0;
}

static int generation_write(const struct files_place *place, int directory, struct file_order *order)
{
	const struct files_calls *calls = place->calls;
	char name[GENERATION_NAME_BYTES], temporary[FILES_TEMPORARY_NAME_BYTES];
	struct reason ignored;
	int inner, code;

	generation_name_write(&order->generation, name);
	files_temporary_name(&order->generation, temporary);
	if (calls->mkdirat(directory, temporary, 0700) != 0)
		return files_failed(place, &order->reason, "making", name);
	code = files_directory_open_in(place, directory, temporary, false, &inner, &order->reason);
	if (!code) {
		code = contents_write(place, inner, order);
		calls->close(inner);
	}
	if (!code)
		code = generation_name(place, directory, temporary, name, order);
	if (code) {
		/* If this fails, the directory is removed when the model is next written. */
		(void)files_remove(place, directory, temporary, &ignored);
		return code;
	}
	FAILPOINT("checkpoint-named");
	if (files_synchronise(place, directory) == 0)
		return 0;
	/* Nobody knows whether the checkpoint's name would outlive a power cut, so the checkpoint is removed. */
	code = files_failed(place, &order->reason, "synchronising the directory of", name);
	(void)files_generation_remove(place, directory, &order->generation, &ignored);
	return code;
}

/*
 * keep_steps keeps the first generation after each multiple. After training went back, multiples count from the first generation since.
 * When that goes, nobody could tell any more whether the next one must stay: then this marks the next one. True if `first` may go.
 */
static bool successor_keep(const struct files_place *place, int directory, const struct file_order *order,
                           const struct generation_name *first, struct reason *why)
{
	const struct generation_name *next = first + 1;

	return next->step < first->step || !retention_due(next->step, first->step, order->keep_steps) ||
	       files_generation_mark(place, directory, next, true, why) == 0;
}

/* Removes the oldest generations. If that fails, the order has a sentence as a warning, and no error: the new one is there. */
static void generations_thin(const struct files_place *place, int directory, struct file_order *order,
                             const struct files_names *names)
{
	char name[GENERATION_NAME_BYTES];
	struct reason why;
	uint64_t step_previous = 0;

	/*
	 * The new checkpoint is not in the list yet. At least GENERATION_COUNT_MIN stay, so each one that goes has a successor
	 * in the list.
	 */
	for (size_t i = 0; i + order->keep_count < names->count + 1; i++) {
		const struct generation_name *at = &names->items[i];
		const bool went_back = at->step < step_previous;
		const bool begins = !went_back && retention_due(at->step, step_previous, order->keep_steps);

		step_previous = at->step;
		generation_name_write(at, name);
		if (begins || files_is_marked(place, directory, name))
			continue;
		if ((went_back && !successor_keep(place, directory, order, at, &why)) ||
		    files_generation_remove(place, directory, at, &why) != 0)
			reason_set(&order->reason, 0, "an earlier checkpoint could not be removed: %.300s", why.text);
	}
}

/* ---- the next one, or the first ---------------------------------------------------------------------------------- */

static bool is_there(const struct files_names *names, const struct generation_name *wanted)
{
	for (size_t i = 0; i < names->count; i++)
		if (names->items[i].version == wanted->version && names->items[i].step == wanted->step)
			return true;
	return false;
}

/* Writes the next generation of an average. If it is the former version, an earlier daemon may have written it already. */
static int model_continue(const struct files_place *place, int directory, struct file_order *order,
                          struct files_names *names)
{
	int code;

	if (order->is_former && is_there(names, &order->generation))
		return 0;
	code = later_aside(place, directory, order, names);
	if (!code)
		code = generation_write(place, directory, order);
	if (!code)
		generations_thin(place, directory, order, names);
	return code;
}

/* Opens an empty directory for an average that is to take the place of another one. */
static int fresh_open(const struct files_place *place, int all, const char *fresh, struct file_order *order,
                      int *ret_directory)
{
	struct files_names names = { NULL, 0, 0 };
	int code = files_directory_open_in(place, all, fresh, true, ret_directory, &order->reason);

	if (code)
		return code;
	code = files_names_list(place, *ret_directory, &files_generations, true, &names, &order->reason);
	free(names.items);
	if (!code && names.count == 0)
		return 0;
	place->calls->close(*ret_directory);
	/* A crash has left something here. It may be the former average, on its way aside. */
	if (!code)
		code = model_aside(place, all, fresh, order);
	return code ? code : files_directory_open_in(place, all, fresh, true, ret_directory, &order->reason);
}

/* Puts the new directory in the model's place. On file systems that cannot exchange names, a crash may leave the place empty. */
static int names_exchange(const struct files_place *place, int all, const char *fresh, struct file_order *order)
{
	int code;

	if (place->calls->exchange(all, fresh, order->directory) == 0)
		return model_aside(place, all, fresh, order);
	if (errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(place, &order->reason, "exchanging", fresh);
	code = model_aside(place, all, order->directory, order);
	if (!code && place->calls->renameat(all, fresh, all, order->directory) != 0)
		code = files_failed(place, &order->reason, "renaming", fresh);
	if (!code && files_synchronise(place, all) != 0)
		code = files_failed(place, &order->reason, "synchronising the directory of", order->directory);
	return code;
}

/* Writes the first generation of another average. The former average's generations stay in place until it is whole. */
static int model_replace(const struct files_place *place, int all, struct file_order *order)
{
	char fresh[FILES_ASIDE_NAME_BYTES];
	int directory, code;

	snprintf(fresh, sizeof fresh, "%.*s%%%%new", GENERATION_DIRECTORY_BYTES - 1, order->directory);
	code = fresh_open(place, all, fresh, order, &directory);
	if (!code) {
		code = generation_write(place, directory, order);
		place->calls->close(directory);
	}
	if (!code)
		return names_exchange(place, all, fresh, order);
	/* If the directory is not empty it stays, and the next try finds it. */
	(void)place->calls->unlinkat(all, fresh, AT_REMOVEDIR);
	return code;
}

/*
 * Opens the model's directory, which is made where there is none. "checkpoints" is only made for the first model of all. If
 * it is missing later, its file system was unmounted, and would hide what was written there now when it is mounted again.
 */
static int model_make(const struct files_place *place, struct file_order *order, struct files_directory *model)
{
	int code = files_directory_open(place, "", true, model, &order->reason);

	if (!code)
		code = files_directory_enter(place, model, "checkpoints", order->founds, &order->reason);
	if (code == -ENOENT && !order->founds)
		return files_gone(place, &order->reason);
	if (code)
		return code;
	/* If the average has a generation there, the directory's name was synchronised before. */
	if (!order->starts)
		code = files_directory_enter(place, model, order->directory, false, &order->reason);
	if (!order->starts && code != -ENOENT)
		return code;
	order->reason.text[0] = '\0';
	return files_directory_enter(place, model, order->directory, true, &order->reason);
}

int files_checkpoint_write(const struct files_place *place, struct file_order *order)
{
	struct files_names names = { NULL, 0, 0 };
	struct files_directory model;
	int code;

	if (atomic_load_explicit(place->abandons, memory_order_relaxed))
		return reason_set(&order->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	code = model_make(place, order, &model);
	if (!code)
		code = files_names_list(place, model.fd, &files_generations, true, &names, &order->reason);
	if (!code)
		code = files_average_check(place, model.fd, &names, order);
	if (!code && order->starts && names.count > 0)
		code = model_replace(place, model.parent, order);
	else if (!code)
		code = model_continue(place, model.fd, order, &names);
	files_directory_close(place, &model);
	free(names.items);
	return code;
}

/* ---- its manifest alone ------------------------------------------------------------------------------------------ */

/* Opens the checkpoint whose manifest is to be renewed. The one of that name may be another average's by now. */
static int facts_open(const struct files_place *place, int model, struct file_order *order, int *ret_directory)
{
	char name[GENERATION_NAME_BYTES];
	struct reason ignored;
	uint64_t there;

	if (files_average_read(place, model, &order->generation, &there, &ignored) == 0 && there != order->average_id)
		return reason_set(&order->reason, -ENOENT, "another average has taken the place of this one's checkpoint");
	generation_name_write(&order->generation, name);
	return files_directory_open_in(place, model, name, false, ret_directory, &order->reason);
}

/*
 * Replaces a checkpoint's manifest in one step: at any moment there is the old one or the new one, and both are about the same
 * files.
 */
static int manifest_replace(const struct files_place *place, int directory, struct file_order *order)
{
	const struct files_calls *calls = place->calls;
	int code;

	/* A crash may have left a new manifest half-written. */
	if (calls->unlinkat(directory, MANIFEST_NEW, 0) != 0 && errno != ENOENT)
		return files_failed(place, &order->reason, "removing what was left half-written,", MANIFEST_NEW);
	code = manifest_write(place, directory, MANIFEST_NEW, order);
	if (!code && calls->renameat(directory, MANIFEST_NEW, directory, FILES_MANIFEST) != 0)
		code = files_failed(place, &order->reason, "renaming", FILES_MANIFEST);
	if (code)
		(void)calls->unlinkat(directory, MANIFEST_NEW, 0);
	else if (files_synchronise(place, directory) != 0)
		code = files_failed(place, &order->reason, "synchronising the directory of", FILES_MANIFEST);
	return code;
}

int files_facts_write(const struct files_place *place, struct file_order *order)
{
	struct files_directory model;
	int directory, code = files_model_open(place, order->directory, &model, &order->reason);

	if (!code)
		code = facts_open(place, model.fd, order, &directory);
	if (!code) {
		code = manifest_replace(place, directory, order);
		place->calls->close(directory);
	}
	files_directory_close(place, &model);
	return code;
}
