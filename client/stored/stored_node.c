/*
 * Lists the checkpoints in one state directory, and loads their manifests on demand. See stored_node.h.
 */
#include "client/stored/stored_node.h"

#include "client/files/input_file.h"
#include "proto/util/array.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* ---- directories ------------------------------------------------------------------------------------------------- */

static int path_add(struct paths *paths, const char *directory, const char *name)
{
	const char *slash = directory[0] && directory[strlen(directory) - 1] == '/' ? "" : "/";
	char **items = array_grow(paths->items, paths->count, &paths->capacity, sizeof(*items));

	if (!items)
		return -ENOMEM;
	paths->items = items;
	if (asprintf(&items[paths->count], "%s%s%s", directory, slash, name) < 0)
		return -ENOMEM;
	paths->count++;
	return 0;
}

static int path_compare(const void *left, const void *right)
{
	return strcmp(*(char *const *)left, *(char *const *)right);
}

int paths_list(struct paths *paths, const char *directory, struct reason *reason)
{
	DIR *stream = opendir(directory);
	int code = stream ? 0 : -errno;

	while (stream && code == 0) {
		const struct dirent *entry;

		errno = 0;
		entry = readdir(stream);
		if (!entry) {
			code = -errno;
			break;
		}
		if (entry->d_name[0] != '.')
			code = path_add(paths, directory, entry->d_name);
	}
	if (stream)
		closedir(stream);
	if (paths->count > 0)
		qsort(paths->items, paths->count, sizeof(*paths->items), path_compare);
	if (code == 0 || code == -ENOENT || code == -ENOTDIR)
		return 0;
	return reason_set(reason, code, "%s: cannot read the directory: %s", input_file_name(directory),
			  status_text(code));
}

void paths_finish(struct paths *paths)
{
	for (uint64_t i = 0; i < paths->count; i++)
		free(paths->items[i]);
	free(paths->items);
	*paths = (struct paths){.items = NULL};
}

const char *path_name(const char *path)
{
	return strrchr(path, '/') + 1;
}

/* ---- checkpoints ------------------------------------------------------------------------------------------------- */

static int checkpoint_compare(const void *left, const void *right)
{
	const struct stored_checkpoint *a = left, *b = right;

	return generation_compare(&b->name, &a->name);
}

int stored_checkpoints_list(struct stored_checkpoints *checkpoints, const char *directory, struct reason *reason)
{
	struct paths paths = {.items = NULL};
	int code = paths_list(&paths, directory, reason);

	for (uint64_t i = 0; i < paths.count && code == 0; i++) {
		struct stored_checkpoint *items;
		struct generation_name name;

		if (!generation_name_parse(path_name(paths.items[i]), &name))
			continue;
		items = array_grow(checkpoints->items, checkpoints->count, &checkpoints->capacity, sizeof(*items));
		if (!items) {
			code = -ENOMEM;
			break;
		}
		items[checkpoints->count++] = (struct stored_checkpoint){.path = paths.items[i], .name = name};
		checkpoints->items = items;
		paths.items[i] = NULL;
	}
	paths_finish(&paths);
	if (checkpoints->count > 0)
		qsort(checkpoints->items, checkpoints->count, sizeof(*checkpoints->items), checkpoint_compare);
	return code;
}

void stored_checkpoints_finish(struct stored_checkpoints *checkpoints)
{
	for (uint64_t i = 0; i < checkpoints->count; i++) {
		free(checkpoints->items[i].path);
		stored_manifest_destroy(checkpoints->items[i].manifest);
	}
	free(checkpoints->items);
}

char *stored_checkpoint_file(const struct stored_checkpoint *checkpoint, uint32_t profile)
{
	char name[GENERATION_FILE_NAME_BYTES], *path;

	generation_file_name(checkpoint->manifest->summary.files[profile].profile, name);
	return asprintf(&path, "%s/%s", checkpoint->path, name) < 0 ? NULL : path;
}

int stored_manifest_text_read(const char *path, char **ret_text, uint64_t *ret_bytes, struct reason *reason)
{
	struct input_file file;
	int code = input_file_open(path, true, &file, reason);

	*ret_text = NULL;
	*ret_bytes = 0;
	if (code)
		return code;
	if (file.file_bytes > GENERATION_TEXT_BYTES_MAX) {
		code = reason_set(reason, STATUS_ECORRUPT, "%s is damaged: it is too large", input_file_name(path));
	} else {
		*ret_text = malloc(file.file_bytes + 1);
		*ret_bytes = file.file_bytes;
		code = *ret_text ? input_file_read(&file, 0, *ret_text, file.file_bytes, reason) : -ENOMEM;
	}
	input_file_close(&file);
	return code;
}

static int manifest_read(struct stored_checkpoint *checkpoint, const char *path, struct reason *reason)
{
	struct reason inner = {""};
	uint64_t bytes;
	char *text;
	int code = stored_manifest_text_read(path, &text, &bytes, reason);
	const bool is_read = code == 0;

	if (is_read)
		code = stored_manifest_parse(text, bytes, &checkpoint->manifest, &inner);
	free(text);
	if (!is_read || code == 0 || code == -ENOMEM)
		return code;
	return reason_set(reason, code, "%s: %s", input_file_name(checkpoint->path), inner.text);
}

/*
 * Reads a checkpoint's mark from its first safetensors file. The manifest is not used for that, because its attributes
 * date from when it was written, which may be later than the version.
 */
static int mark_read(struct stored_checkpoint *checkpoint, struct reason *reason)
{
	char *path = stored_checkpoint_file(checkpoint, 0);
	struct safetensors *contents;
	struct input_file file;
	struct shard shard;
	int code;

	if (!path)
		return -ENOMEM;
	code = input_file_begin_reading(path, &file, &contents, reason);
	if (code == 0)
		code = shard_init(&shard, input_file_name(path), contents, reason);
	if (code == 0) {
		checkpoint->mark = shard.mark;
		code = shard_lineage(contents, &checkpoint->job);
	}
	if (code == 0 && !shard.mark.has_launch)
		checkpoint->mark.launch = checkpoint->manifest->ballot;
	input_file_close(&file);
	safetensors_destroy(contents);
	free(path);
	return code;
}

int stored_checkpoint_load(struct stored_checkpoint *checkpoint, struct reason *reason)
{
	char *path;
	int code;

	if (checkpoint->manifest)
		return 0;
	if (asprintf(&path, "%s/manifest.json", checkpoint->path) < 0)
		return -ENOMEM;
	code = manifest_read(checkpoint, path, reason);
	if (code == 0)
		code = mark_read(checkpoint, reason);
	if (code == -ESTALE)
		code = -ENOENT;
	/*
	 * A daemon renames a checkpoint before it deletes its files. So if the manifest is still there, a missing file
	 * means damage.
	 */
	if (code == -ENOENT && checkpoint->manifest && access(path, F_OK) == 0)
		code = STATUS_ECORRUPT;
	if (code) {
		stored_manifest_destroy(checkpoint->manifest);
		checkpoint->manifest = NULL;
	}
	free(path);
	return code;
}

/* ---- nodes ------------------------------------------------------------------------------------------------------- */

bool stored_directory_exists(const char *path, const char *kind, const char *name)
{
	/* An NFS client remembers for up to a minute that a name is missing, unless the name's parent is opened. */
	const int outer = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	const int parent = outer < 0 ? -1 : openat(outer, kind, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	char inner[PATH_MAX];
	struct stat status;

	if (parent >= 0)
		close(parent);
	if (outer >= 0)
		close(outer);
	if (snprintf(inner, sizeof(inner), "%s/%s/%s", path, kind, name) >= (int)sizeof(inner))
		return false;
	return stat(inner, &status) == 0 && S_ISDIR(status.st_mode);
}

bool stored_node_exists(const char *path, const char *model)
{
	char name[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model, name);
	return stored_directory_exists(path, "checkpoints", name) || stored_directory_exists(path, "snapshots", model);
}

int stored_node_init(struct stored_node *node, const char *path, const char *model)
{
	char name[GENERATION_DIRECTORY_BYTES], *directory;

	*node = (struct stored_node){.path = strdup(path)};
	generation_directory_write(model, name);
	if (!node->path || asprintf(&directory, "%s/checkpoints/%s", path, name) < 0)
		return -ENOMEM;
	node->damage = stored_checkpoints_list(&node->checkpoints, directory, &node->damage_reason);
	free(directory);
	for (uint64_t i = 0; i < node->checkpoints.count && !node->head; i++) {
		struct reason reason = {""};
		const int code = stored_checkpoint_load(&node->checkpoints.items[i], &reason);

		if (code == 0)
			node->head = &node->checkpoints.items[i];
		else if (code != -ENOENT && !node->damage)
			node->damage = reason_set(&node->damage_reason, code, "%s", reason.text);
	}
	return node->damage == -ENOMEM ? -ENOMEM : 0;
}

uint64_t stored_node_first_step(const struct stored_node *node)
{
	const struct lineage *lineage = node->head ? &node->head->manifest->lineage : NULL;

	return lineage && lineage->count > 0 ? lineage->branches[0].first_step : 0;
}

void stored_node_finish(struct stored_node *node)
{
	stored_checkpoints_finish(&node->checkpoints);
	free(node->path);
}

bool stored_node_continues(const struct stored_node *node, const struct stored_checkpoint *checkpoint)
{
	const struct generation_name *name = &checkpoint->name;

	if (!node->head || checkpoint < node->head || name->step > node->head->name.step)
		return false;
	return !lineage_abandons(&node->head->manifest->lineage, name->version, name->step);
}

struct stored_checkpoint *stored_node_scored(const struct stored_node *node, uint64_t step)
{
	const json_t *scores = node->head ? node->head->manifest->scores : NULL;
	char key[24];
	uint64_t version;

	(void)snprintf(key, sizeof(key), "%" PRIu64, step);
	version = member_number(json_object_get(scores, "versions"), key, 0);
	for (uint64_t i = 0; version != 0 && i < node->checkpoints.count; i++) {
		struct stored_checkpoint *checkpoint = &node->checkpoints.items[i];

		if (checkpoint->name.step == step && stored_node_continues(node, checkpoint))
			return checkpoint->name.version == version ? checkpoint : NULL;
	}
	return NULL;
}
