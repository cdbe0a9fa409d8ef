/*
 * Heads are saved under any name, in directories below the model's, and by torch.save. emactl cannot write all of
 * these, but both formats have the tensors' names as plain text near the beginning. See unplaced_tensors.h.
 */
#include "client/emactl/files/unplaced_tensors.h"

#include "proto/util/sentence.h"

#include <dirent.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { BEGINNING_BYTES = 1 << 20, DEPTH_MAX = 8, HEADER_AT = 8 };

/* source: Lib/pickletools.py of Python */
enum { PICKLE_PROTO = 0x80, PICKLE_BINUNICODE = 'X', PICKLE_SHORT_BINUNICODE = 0x8c };

/* The look at a directory, or at one component of a pipeline. */
struct scan {
	const struct weights_folder *folder; /* borrowed, like the next member */
	const json_t *endings;
	json_t *filled; /* owned, like the next member; its keys are the names that the EMA fills */
	uint8_t *bytes; /* BEGINNING_BYTES */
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

/* Finds a short string of a pickle that begins at `at`. Returns its bytes, or 0. */
static size_t pickled_find(const uint8_t *at, const uint8_t *end, const uint8_t **ret_text)
{
	const size_t left = (size_t)(end - at);
	const bool is_wide = left > 5 && at[0] == PICKLE_BINUNICODE && !(at[2] | at[3] | at[4]);
	const size_t skipped = is_wide ? 5 : 2;

	if (!is_wide && !(left > 2 && at[0] == PICKLE_SHORT_BINUNICODE))
		return 0;
	*ret_text = at + skipped;
	return at[1] <= left - skipped ? at[1] : 0;
}

/* The same for the name of an object in JSON, as each tensor of a safetensors file is. */
static size_t key_find(const uint8_t *at, const uint8_t *end, const uint8_t **ret_text)
{
	const uint8_t *close = at[0] == '"' ? memchr(at + 1, '"', (size_t)(end - at - 1)) : NULL;

	if (!close || end - close < 4 || close[1] != ':' || (close[2] != '{' && close[3] != '{'))
		return 0;
	*ret_text = at + 1;
	return close - at - 1 <= UINT8_MAX ? (size_t)(close - at - 1) : 0;
}

/* Reads the beginning of a file. Returns its bytes; 0 if it cannot be read, as after its checkpoint was deleted. */
static size_t beginning_read(const char *path, uint8_t *bytes)
{
	struct input_file file;
	size_t count;

	if (input_file_open(path, true, &file, NULL))
		return 0;
	count = file.file_bytes < BEGINNING_BYTES ? file.file_bytes : BEGINNING_BYTES;
	count = input_file_read(&file, 0, bytes, count, NULL) ? 0 : count;
	input_file_close(&file);
	return count;
}

static int file_check(const struct scan *scan, const char *path, struct reason *reason)
{
	const uint8_t *bytes = scan->bytes, *end = bytes + beginning_read(path, scan->bytes), *text = NULL;
	const bool is_long = end - bytes > HEADER_AT;
	const bool is_safetensors = is_long && bytes[HEADER_AT - 1] == 0 && bytes[HEADER_AT] == '{';
	const bool is_pickle = is_long && (bytes[0] == PICKLE_PROTO || memcmp(bytes, "PK\3\4", 4) == 0);
	char name[UINT8_MAX + 1], found[UINT8_MAX + 1] = "";

	for (const uint8_t *at = bytes; at < end && (is_safetensors || is_pickle); at++) {
		const size_t count = is_safetensors ? key_find(at, end, &text) : pickled_find(at, end, &text);

		if (count == 0)
			continue;
		memcpy(name, text, count);
		name[count] = '\0';
		/* This is a file that the export writes, or the same model in a format that it leaves out. */
		if (json_object_get(scan->filled, name) && kept_files_is_weights(path))
			return 0;
		if (!found[0] && json_object_get(scan->endings, name) && !json_object_get(scan->filled, name))
			memcpy(found, name, count + 1);
	}
	return found[0] ? refuse(path, found, scan->endings, reason) : 0;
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
	const struct scan scan = {folder, endings, json_object(), malloc(BEGINNING_BYTES)};
	int code = scan.filled && scan.bytes ? 0 : -ENOMEM;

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
	free(scan.bytes);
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
