/*
 * See base_roles.h.
 */
#include "client/emactl/files/base_roles.h"

#include "client/emactl/files/stored_names.h"
#include "client/emactl/files/weights_folder.h"
#include "proto/util/name.h"

#include <dirent.h>
#include <fnmatch.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

static bool is_listed(const struct weights_folder *folder, const char *name)
{
	for (uint32_t i = 0; i < folder->part_count; i++) {
		if (!folder->parts[i].is_unlisted && strcmp(folder->parts[i].name, name) == 0)
			return true;
	}
	for (uint32_t i = 0; i < folder->component_count; i++) {
		if (strcmp(basename(folder->components[i]->path), name) == 0)
			return true;
	}
	return folder->index && strcmp(folder->index, name) == 0;
}

static bool has_tensor(const struct weights_folder *folder, const char *name)
{
	bool is_found = false;

	for (uint32_t i = 0; i < folder->part_count && !is_found; i++)
		is_found = !folder->parts[i].is_unlisted && safetensors_find(folder->parts[i].contents, name);
	return is_found;
}

/* Whether most layers of a file are the model's. Another model may share a few names with it, such as "norm.weight". */
static bool repeats_model(const struct weights_folder *folder, const char *path)
{
	json_t *names = kept_files_is_weights(path) ? stored_names_scan(path) : NULL, *unused;
	const char *name;
	long balance = 0;

	json_object_foreach(names, name, unused)
	{
		balance += has_tensor(folder, name) ? 1 : -name_ends(name, "weight");
	}
	json_decref(names);
	return balance > 0;
}

static bool directory_repeats_model(const struct weights_folder *folder, const char *path)
{
	struct dirent **entries = NULL;
	const int count = scandir(path, &entries, NULL, NULL);
	bool repeats = false;

	for (int i = 0; i < count; i++) {
		char inner[PATH_MAX];

		if (!repeats && snprintf(inner, sizeof(inner), "%s/%s", path, entries[i]->d_name) < (int)sizeof(inner))
			repeats = repeats_model(folder, inner);
		free(entries[i]);
	}
	free(entries);
	return repeats;
}

/* A pipeline's single-file checkpoint has other names than its components, and is as large as one, or half as large. */
static bool is_single_file(const struct weights_folder *pipeline, const char *path)
{
	uint64_t largest_bytes = 0;
	struct stat facts;

	for (uint32_t i = 0; i < pipeline->component_count; i++) {
		uint64_t bytes = 0;

		for (uint32_t k = 0; k < pipeline->components[i]->part_count; k++)
			bytes += pipeline->components[i]->parts[k].contents->file_bytes;
		largest_bytes = bytes > largest_bytes ? bytes : largest_bytes;
	}
	return largest_bytes > 0 && stat(path, &facts) == 0 && (uint64_t)facts.st_size > largest_bytes / 3;
}

/* These conversions give the tensors other names. */
static bool is_conversion(const char *name)
{
	static const char *const NAMES[] = {
		"original", "metal", "onnx", "coreml", "ema", "pytorch_model_fsdp*", "consolidated*", "*.index.json"};

	for (size_t i = 0; i < sizeof(NAMES) / sizeof(NAMES[0]); i++) {
		if (fnmatch(NAMES[i], name, 0) == 0)
			return true;
	}
	return false;
}

enum kept_role base_role_of(const void *context, const struct kept_place *place)
{
	const struct weights_folder *folder = context;
	const bool is_weights = kept_files_is_weights(place->name), has_weights = kept_files_has_weights(place->path);

	if (place->depth == 0 && is_listed(folder, place->name))
		return KEPT_REPLACED;
	if (!kept_files_is_of_model(place->name) && (is_weights || has_weights))
		return KEPT_UNWANTED;
	/* Inference engines load every file of weights that they find in a published version. */
	if (folder->is_served && (is_weights || has_weights))
		return KEPT_OMITTED;
	if (directory_repeats_model(folder, place->path))
		return KEPT_OMITTED;
	if (place->depth > 0)
		return KEPT_COPIED;
	if (is_conversion(place->name) || kept_files_is_apart(place->directory, place->name, place->path))
		return KEPT_OMITTED;
	return is_weights && (repeats_model(folder, place->path) || is_single_file(folder, place->path)) ? KEPT_OMITTED
													 : KEPT_COPIED;
}
