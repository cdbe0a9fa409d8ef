/*
 * See copy_target.h.
 */
#include "client/emactl/copy/copy_target.h"

#include "client/emactl/files/new_folder.h"
#include "client/stored/shared_home.h"
#include "proto/system/filesystem.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <libgen.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static const char NOTE[] = "renames.json";

struct target {
	const char *directory, *model;
	char staging[PATH_MAX];
	char name[GENERATION_DIRECTORY_BYTES]; /* of the run's directory of checkpoints */
};

struct path {
	char text[PATH_MAX];
};

/* A path that is too long becomes empty, which no call accepts. */
__attribute__((format(printf, 1, 2))) static struct path path_of(const char *format, ...)
{
	struct path path;
	va_list arguments;

	va_start(arguments, format);
	if (vsnprintf(path.text, sizeof(path.text), format, arguments) >= (int)sizeof(path.text))
		path.text[0] = '\0';
	va_end(arguments);
	return path;
}

static int failed(const char *what, const char *path, struct reason *reason)
{
	const int code = -errno;

	return reason_set(reason, code, "cannot %s %s: %s", what, path, status_text(code));
}

static int directory_sync(const char *path, struct reason *reason)
{
	const int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	const int code = fd < 0 || filesystem_sync_directory(fd) != 0 ? failed("sync", path, reason) : 0;

	if (fd >= 0)
		(void)close(fd);
	return code;
}

/* Creates a directory and its missing parents, so that they survive a power cut. */
static int directory_make(const char *path, struct reason *reason)
{
	struct path copy = path_of("%s", path);
	const char *parent = dirname(copy.text);
	int code = 0;

	if (access(path, F_OK) == 0)
		return 0;
	if (errno == ENOENT && path[0])
		code = directory_make(parent, reason);
	if (!code && mkdir(path, 0700) != 0 && errno != EEXIST)
		code = failed("create", path, reason);
	return code ? code : directory_sync(parent, reason);
}

static struct target target_of(const char *directory, const char *model)
{
	struct target target = {.directory = directory, .model = model};

	generation_directory_write(model, target.name);
	(void)snprintf(target.staging, sizeof(target.staging), "%s/.copy-%s", directory, target.name);
	return target;
}

/* ---- what a killed copy has left --------------------------------------------------------------------------------- */

/* Whether a copy has begun its renames, and not made the last one. */
static bool is_half_placed(const struct target *target)
{
	return access(path_of("%s/%s", target->staging, NOTE).text, F_OK) == 0 &&
	       access(path_of("%s/checkpoints/%s", target->staging, target->name).text, F_OK) == 0 &&
	       !stored_directory_exists(target->directory, "checkpoints", target->name);
}

static void staging_discard(const struct target *target)
{
	json_t *units =
		is_half_placed(target) ? json_load_file(path_of("%s/%s", target->staging, NOTE).text, 0, NULL) : NULL;
	const char *unit;
	json_t *any;

	/* A unit that was not renamed is still in the way, so nobody else's directory can be taken. */
	json_object_foreach(units, unit, any)(void)
		rename(path_of("%s/%s", target->directory, unit).text, path_of("%s/%s", target->staging, unit).text);
	json_decref(units);
	(void)unlink(path_of("%s/%s", target->staging, NOTE).text);
	(void)folder_remove(target->staging, &(struct reason){""});
}

int copy_target_check(const char *directory, const char *model, struct reason *reason)
{
	const struct target target = target_of(directory, model);
	struct paths entries = {.items = NULL};
	int code = paths_list(&entries, path_of("%s/checkpoints", directory).text, reason);

	if (!code && ((stored_entries_have(&entries, model) && !is_half_placed(&target)) ||
		      stored_claim_exists(directory, model)))
		code = reason_set(reason, STATUS_EEXISTS,
				  "%s already has '%s', and a copy never replaces a run: choose another name with --as",
				  directory, model);
	paths_finish(&entries);
	return code;
}

/* ---- writing ----------------------------------------------------------------------------------------------------- */

/* units: gets the item's directory that will be renamed as a whole, unless that is the run's own. */
static int item_stage(const struct target *target, struct copy_item *item, json_t *units, struct copy_meter *meter,
		      struct reason *reason)
{
	const uint64_t step = item->summary.name.step;
	const struct path model =
		item->is_version ? path_of("%s@%" PRIu64, target->model, step) : path_of("%s", target->model);
	const struct path unit = !item->manifest
					 ? path_of("snapshots/%s/%s", target->model, item->summary.files[0].profile)
				 : item->is_version ? path_of("checkpoints/%s@%" PRIu64, target->name, step)
						    : path_of("checkpoints/%s", target->name);
	const struct path directory =
		path_of("%s/%s/%s", target->staging, unit.text, item->manifest ? path_name(item->path) : "");
	int code = directory_make(directory.text, reason);

	if (!code && (item->is_version || !item->manifest) && json_object_set_new(units, unit.text, json_true()) != 0)
		code = -ENOMEM;
	if (!code)
		code = copy_item_write(item, directory.text, model.text, meter, reason);
	return code ? code : directory_sync(directory.text, reason);
}

/* A rename never replaces a directory that has files. */
static int unit_place(const struct target *target, const char *unit, struct reason *reason)
{
	const struct path to = path_of("%s/%s", target->directory, unit);
	struct path copy = to;
	const char *parent = dirname(copy.text);
	const int code = directory_make(parent, reason);

	if (!code && rename(path_of("%s/%s", target->staging, unit).text, to.text) != 0)
		return failed("create", to.text, reason);
	return code ? code : directory_sync(parent, reason);
}

static int units_place(const struct target *target, json_t *units, struct reason *reason)
{
	char *note = json_dumps(units, 0);
	int code = note ? copy_target_check(target->directory, target->model, reason) : -ENOMEM;
	const char *unit;
	json_t *any;

	if (!code)
		code = copy_text_write(target->staging, NOTE, note, reason);
	if (!code)
		code = directory_sync(target->staging, reason);
	free(note);
	json_object_foreach(units, unit, any) code = code ? code : unit_place(target, unit, reason);
	return code ? code : unit_place(target, path_of("checkpoints/%s", target->name).text, reason);
}

int copy_target_write(struct copy_source *source, const char *directory, const char *model, struct copy_meter *meter,
		      struct reason *reason)
{
	const struct target target = target_of(directory, model);
	struct folder_lock lock;
	json_t *units;
	int code = directory_make(directory, reason);

	if (code)
		return code;
	lock = folder_lock(target.staging);
	staging_discard(&target);
	units = json_object();
	code = units ? copy_target_check(directory, model, reason) : -ENOMEM;
	for (uint64_t i = 0; !code && i < source->count; i++)
		code = item_stage(&target, &source->items[i], units, meter, reason);
	if (!code)
		code = units_place(&target, units, reason);
	json_decref(units);
	staging_discard(&target);
	folder_unlock(&lock);
	return code;
}
