/*
 * See copy_source.h.
 */
#include "client/emactl/copy/copy_source.h"

#include "client/runs/best_score.h"
#include "client/stored/stored_run.h"
#include "proto/util/array.h"

#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { ATTEMPT_COUNT_MAX = 20 };

static struct copy_item *item_add(struct copy_source *source, const char *path)
{
	struct copy_item *items = array_grow(source->items, source->count, &source->capacity, sizeof(*items));
	char *copy = items ? strdup(path) : NULL;

	if (items)
		source->items = items;
	if (!copy)
		return NULL;
	items[source->count] = (struct copy_item){.path = copy};
	return &items[source->count++];
}

static int file_add(struct copy_source *source, struct copy_item *item, const char *path, struct reason *reason)
{
	struct input_file *file = &item->files[item->open_count];
	const int code = input_file_open(path, true, file, reason);

	if (code)
		return code;
	file->path = item->path;
	item->open_count++;
	source->bytes += file->file_bytes;
	return 0;
}

static int checkpoint_add(struct copy_source *source, const char *directory, struct reason *reason)
{
	char path[PATH_MAX], name[GENERATION_FILE_NAME_BYTES], *text;
	struct copy_item *item;
	uint64_t bytes;
	int code;

	for (uint64_t i = 0; i < source->count; i++)
		if (strcmp(source->items[i].path, directory) == 0)
			return 0;
	item = item_add(source, directory);
	if (!item)
		return -ENOMEM;
	(void)snprintf(path, sizeof(path), "%s/keep", directory);
	item->is_marked = access(path, F_OK) == 0;
	(void)snprintf(path, sizeof(path), "%s/manifest.json", directory);
	/* The manifest is read anew and whole, because the daemon may replace it at any time. */
	code = stored_manifest_text_read(path, &text, &bytes, reason);
	if (!code)
		code = generation_parse(text, bytes, &item->summary, &item->manifest, reason);
	free(text);
	item->is_version = member_is_true(item->manifest, "scored");
	for (uint32_t f = 0; !code && f < item->summary.file_count; f++) {
		generation_file_name(item->summary.files[f].profile, name);
		(void)snprintf(path, sizeof(path), "%s/%s", directory, name);
		code = file_add(source, item, path, reason);
	}
	return code;
}

static int checkpoints_add(struct copy_source *source, const struct stored_node *node, struct reason *reason)
{
	int code = checkpoint_add(source, node->head->path, reason);
	char mark[PATH_MAX];

	for (uint64_t i = 0; !code && i < node->checkpoints.count; i++) {
		const struct stored_checkpoint *checkpoint = &node->checkpoints.items[i];

		(void)snprintf(mark, sizeof(mark), "%s/keep", checkpoint->path);
		if (access(mark, F_OK) == 0 && stored_node_continues(node, checkpoint))
			code = checkpoint_add(source, checkpoint->path, reason);
	}
	return code;
}

static int best_versions_add(struct copy_source *source, const struct stored_run *run, struct reason *reason)
{
	json_t *scores = stored_run_scores(run), *versions = scores ? best_score_versions(scores) : NULL, *metric;
	int code = versions ? 0 : -ENOMEM;
	const char *name;

	json_object_foreach(versions, name, metric)
	{
		struct warnings ignored = {""};
		struct reason cause = {""};
		struct stored_version version;

		if (code)
			break;
		code = stored_version_find(run->directory, &(struct stored_request){.model = name}, &version, &ignored,
					   &cause);
		if (code) {
			code = reason_set(reason, code == -ENOMEM ? code : -ENOENT,
					  "%s, the version with the best %s, cannot be read: %s", name,
					  json_string_value(metric), cause.text);
			continue;
		}
		code = checkpoint_add(source, dirname(version.files.items[0].path), reason);
		shard_files_finish(&version.files);
	}
	json_decref(versions);
	json_decref(scores);
	return code;
}

static int snapshots_add(struct copy_source *source, const struct stored_run *run, struct reason *reason)
{
	struct parts parts = {.items = NULL};
	int code = stored_snapshots_add(&parts, run->directory, run->model, reason);

	for (const struct part *part = parts.items; !code && part < parts.items + parts.count; part++) {
		struct copy_item *item;

		if (part->step > run->nodes->head->name.step || !part->profile)
			continue;
		item = item_add(source, part->path);
		if (!item) {
			code = -ENOMEM;
			break;
		}
		item->summary.file_count = 1;
		(void)snprintf(item->summary.files[0].profile, sizeof(item->summary.files[0].profile), "%s",
			       part->profile);
		code = file_add(source, item, part->path, reason);
	}
	parts_finish(&parts);
	return code;
}

static int run_check(const struct stored_run *run, struct reason *reason)
{
	if (!run->nodes->head)
		return reason_set(reason, STATUS_ENOVERSION, "'%s' has no checkpoint yet", run->model);
	if (run->nodes->head->mark.count > 1)
		return reason_set(reason, STATUS_EMANIFEST,
				  "'%s' is sharded over several nodes, so it cannot be copied. Export its versions, or "
				  "copy all nodes' state directories once the job has ended",
				  run->model);
	return 0;
}

/* Returns -ENOENT also if the run has changed meanwhile. */
static int attempt(struct copy_source *source, const char *directory, const char *model, struct reason *reason)
{
	struct stored_run run;
	int code = stored_run_open(&run, directory, model, reason);

	if (!code)
		code = run_check(&run, reason);
	if (!code)
		code = checkpoints_add(source, run.nodes, reason);
	if (!code) {
		const json_t *read = json_object_get(source->items[0].manifest, "scores");

		if (read != run.nodes->head->manifest->scores && !json_equal(read, run.nodes->head->manifest->scores))
			code = reason_set(reason, -ENOENT, "the scores of '%s' keep changing: try again", model);
	}
	if (!code)
		code = best_versions_add(source, &run, reason);
	if (!code)
		code = snapshots_add(source, &run, reason);
	stored_run_close(&run);
	return code;
}

int copy_source_open(struct copy_source *source, const char *directory, const char *model, struct reason *reason)
{
	int code = -ENOENT;

	*source = (struct copy_source){.items = NULL};
	for (int i = 0; code == -ENOENT && i < ATTEMPT_COUNT_MAX; i++) {
		copy_source_close(source);
		code = attempt(source, directory, model, reason);
	}
	return code;
}

void copy_source_close(struct copy_source *source)
{
	for (struct copy_item *item = source->items; item < source->items + source->count; item++) {
		for (uint32_t f = 0; f < item->open_count; f++)
			input_file_close(&item->files[f]);
		json_decref(item->manifest);
		free(item->path);
	}
	free(source->items);
	*source = (struct copy_source){.items = NULL};
}
