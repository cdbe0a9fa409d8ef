/*
 * Heads are saved under any name, in directories below the model's, and by torch.save. emactl cannot write all of
 * these, but it finds their tensors' names. See unplaced_tensors.h.
 */
#include "client/emactl/files/unplaced_tensors.h"

#include "client/emactl/files/stored_names.h"
#include "proto/util/sentence.h"

#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { DEPTH_MAX = 8 };

/* The look at a directory, or at one component of a pipeline. */
struct scan {
	const struct weights_folder *folder; /* borrowed, like the next member */
	const json_t *endings;
	json_t *filled; /* owned; its keys are the names that the EMA fills */
};

static int refuse(const char *path, const char *saved, const json_t *endings, struct reason *reason)
{
	const char *averaged = json_string_value(json_object_get(endings, saved));

	return reason_set(reason, STATUS_EARGUMENT,
			  "tensor '%.*s' of %s seems to correspond to '%.*s' of the EMA, but emactl cannot write it "
			  "into that file: export without --like, and load the result into the trained model",
			  sentence_name_bytes(saved), saved, input_file_name(path), sentence_name_bytes(averaged),
			  averaged);
}

static int file_check(const struct scan *scan, const char *path, struct reason *reason)
{
	json_t *names = stored_names_scan(path), *unused;
	const char *name, *found = NULL;
	bool is_model =
		false; /* it is a file that the export writes, or the same model in a format that it leaves out */
	int code = names ? 0 : -ENOMEM;

	json_object_foreach(names, name, unused)
	{
		if (json_object_get(scan->filled, name))
			is_model = kept_files_is_weights(path);
		else if (!found && json_object_get(scan->endings, name))
			found = name;
	}
	if (found && !is_model)
		code = refuse(path, found, scan->endings, reason);
	json_decref(names);
	return code;
}

static int model_filter(const struct dirent *entry)
{
	return kept_files_is_of_model(entry->d_name);
}

/* Whether a directory below the model's has another model: an EMA, a checkpoint, or a component of a pipeline. */
static bool is_apart(const struct weights_folder *folder, const char *path, const char *name)
{
	char state[PATH_MAX];

	for (uint32_t i = 0; i < folder->component_count; i++) {
		if (strcmp(folder->components[i]->path, path) == 0)
			return true;
	}
	if (snprintf(state, sizeof(state), "%s/trainer_state.json", path) >= (int)sizeof(state))
		return true;
	return strcmp(name, "ema") == 0 || access(state, F_OK) == 0;
}

static int directory_check(const struct scan *scan, const char *directory, int depth, struct reason *reason)
{
	struct dirent **entries = NULL;
	const int count = scandir(directory, &entries, model_filter, alphasort);
	int code = 0;

	for (int i = 0; i < count; i++) {
		const char *name = entries[i]->d_name;
		char path[PATH_MAX];
		struct stat facts;
		const bool is_named = snprintf(path, sizeof(path), "%s/%s", directory, name) < (int)sizeof(path);

		if (!code && is_named && lstat(path, &facts) == 0) {
			if (!S_ISDIR(facts.st_mode))
				code = file_check(scan, path, reason);
			else if (depth < DEPTH_MAX && !is_apart(scan->folder, path, name))
				code = directory_check(scan, path, depth + 1, reason);
		}
		free(entries[i]);
	}
	free(entries);
	return code;
}

static int folder_check(const struct weights_folder *folder, const struct average_tensors *filled,
			const json_t *endings, struct reason *reason)
{
	const struct scan scan = {folder, endings, json_object()};
	int code = scan.filled ? 0 : -ENOMEM;

	for (uint32_t i = 0; i < filled->count && !code; i++) {
		const struct average_tensor *tensor = &filled->tensors[i];

		if (!tensor->is_copied)
			code = json_object_set_new_nocheck(scan.filled, tensor->as->name, json_null()) ? -ENOMEM : 0;
		else if (json_object_get(endings, tensor->as->name))
			code = refuse(tensor->part->path, tensor->as->name, endings, reason);
	}
	if (!code)
		code = directory_check(&scan, folder->path, 0, reason);
	json_decref(scan.filled);
	return code;
}

int unplaced_tensors_check(const struct weights_folder *like, const struct average_tensors *filled,
			   const json_t *endings, struct reason *reason)
{
	static const struct average_tensors NONE;
	int code;

	if (json_object_size(endings) == 0)
		return 0;
	code = folder_check(like, like->components ? &NONE : filled, endings, reason);
	for (uint32_t i = 0; i < like->component_count && !code; i++)
		code = folder_check(like->components[i], &filled[i], endings, reason);
	return code;
}
