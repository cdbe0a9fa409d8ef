/*
 * Finds an average's tensors by the names and dtypes that the folder has. See average_tensors.h.
 *
 * A training may have wrapped the model in a larger module, so each possible prefix is tried with the whole folder.
 */
#include "client/emactl/files/average_tensors.h"

#include "proto/util/sentence.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { NAME_BYTES = 2 * TENSOR_NAME_BYTES_MAX + 16, PREFIX_COUNT_MAX = 32 };

/* One attempt to find all tensors of a folder. */
struct search {
	const struct safetensors *average;
	const struct weights_folder *folder;
	const json_t *saved_as; /* NULL: the average has no such rules */
	const char *prefix;
	struct average_tensors tensors;
	bool has_sought_adapter;
};

/* Whether a name ends with these parts. */
static bool ends_with(const char *name, const char *end)
{
	const size_t bytes = strlen(name), end_bytes = strlen(end);

	return bytes >= end_bytes && (bytes == end_bytes || name[bytes - end_bytes - 1] == '.') && strcmp(name + bytes - end_bytes, end) == 0;
}

/* ---- one tensor ----------------------------------------------------------------------------------------------- */

/*
 * Finds a tensor of an attention block under the name that diffusers gives it when it loads an early checkpoint.
 * source: diffusers/models/modeling_utils.py, _fix_state_dict_keys_on_load
 */
static const struct safetensors_entry *attention_find(const struct safetensors *average, const char *name)
{
	static const char *const RENAMED[][2] = {{".query.", ".to_q."}, {".key.", ".to_k."}, {".value.", ".to_v."}, {".proj_attn.", ".to_out.0."}};
	char renamed[NAME_BYTES];

	for (size_t i = 0; i < sizeof(RENAMED) / sizeof(RENAMED[0]); i++) {
		const char *at = strstr(name, RENAMED[i][0]);

		if (!at)
			continue;
		snprintf(renamed, sizeof(renamed), "%.*s%s%s", (int)(at - name), name, RENAMED[i][1], at + strlen(RENAMED[i][0]));
		return safetensors_find(average, renamed);
	}
	return NULL;
}

/* Finds a tensor that the average has as it is; *ret_entry is NULL if there is none. name: with the prefix. */
static int entry_find(struct search *search, const char *name, const char *saved, const struct safetensors_entry **ret_entry,
                      struct reason *reason)
{
	struct adapter *adapter = &search->tensors.adapter;
	int code = 0;

	*ret_entry = safetensors_find(search->average, name);
	if (!*ret_entry)
		*ret_entry = attention_find(search->average, name);
	if (*ret_entry)
		return 0;
	if (!search->has_sought_adapter)
		code = adapter_find(search->average, saved, search->folder->path, adapter, reason);
	search->has_sought_adapter = true;
	if (!code && adapter->name.bytes)
		*ret_entry = adapter_tensor(adapter, search->average, saved);
	return code;
}

static bool has_shape(const struct recipe *recipe, const struct safetensors_entry *entry)
{
	return recipe->dimension_count == entry->dimension_count && recipe->element_count == safetensors_element_count(entry) &&
	       memcmp(recipe->extents, entry->extents, entry->dimension_count * sizeof(entry->extents[0])) == 0;
}

static int tensor_check(const struct average_tensor *tensor, const struct weights_folder *folder, struct reason *reason)
{
	const struct recipe *from = &tensor->from;
	const struct safetensors_entry *as = tensor->as;
	const int name_bytes = sentence_name_bytes(as->name);

	if (as->foreign || (from->dtype != as->dtype && !(dtype_is_float(from->dtype) && dtype_is_float(as->dtype))))
		return reason_set(reason, STATUS_EARGUMENT,
		                  "tensor '%.*s' is of dtype %s in %s, and of %s in the EMA: pass a directory whose weights are not "
		                  "quantized",
		                  name_bytes, as->name, safetensors_dtype_name(as), input_file_name(folder->path),
		                  dtype_name(from->dtype));
	if (!has_shape(from, as))
		return reason_set(reason, STATUS_EARGUMENT, "tensor '%.*s' has the shape %s in %s, and %s in the EMA", name_bytes,
		                  as->name, sentence_shape(as->extents, as->dimension_count).text, input_file_name(folder->path),
		                  sentence_shape(from->extents, from->dimension_count).text);
	return 0;
}

static int tensor_match(struct search *search, struct average_tensor *tensor, struct reason *reason)
{
	const char *saved = tensor->as->name, *folder = input_file_name(search->folder->path);
	const struct safetensors_entry *entry;
	char name[NAME_BYTES];
	int code = saved_as_find(search->saved_as, search->prefix, saved, search->average, &tensor->from);

	if (code == -ENOTSUP)
		return reason_set(reason, STATUS_EARGUMENT,
		                  "tensor '%.*s' of %s is computed from the model's tensors in a way that emactl cannot repeat: load "
		                  "the EMA into the model, and call save_pretrained",
		                  sentence_name_bytes(saved), saved, folder);
	if (code != -ENOENT)
		return code ? code : tensor_check(tensor, search->folder, reason);
	snprintf(name, sizeof(name), "%s%s", search->prefix, saved);
	code = entry_find(search, name, saved, &entry, reason);
	if (code)
		return code;
	if (!entry)
		return reason_set(reason, STATUS_EARGUMENT, "%s has a tensor '%.*s', which the EMA lacks: pass the same model's directory",
		                  folder, sentence_name_bytes(name), name);
	tensor->from = recipe_of_tensor(entry);
	return tensor_check(tensor, search->folder, reason);
}

/* ---- a folder ------------------------------------------------------------------------------------------------- */

/* Whether a prefix ends with the folder's own name, as "pipe.unet." does for sd/unet. */
static bool names_folder(const char *prefix, const struct weights_folder *folder)
{
	const char *slash = strrchr(folder->path, '/');
	char end[NAME_BYTES];

	snprintf(end, sizeof(end), "%s.", slash ? slash + 1 : folder->path);
	return ends_with(prefix, end);
}

/* Looks for every tensor, also after one is missing, so that the sentence about the first can say how many are. */
static int search_run(struct search *search, struct reason *reason)
{
	const struct weights_folder *folder = search->folder;
	struct average_tensors *tensors = &search->tensors;
	struct reason first = {""}, later = {""};
	size_t count = 1;

	for (uint32_t i = 0; i < folder->part_count; i++)
		count += folder->parts[i].contents->entry_count;
	tensors->is_named = names_folder(search->prefix, folder);
	tensors->tensors = calloc(count, sizeof(*tensors->tensors));
	if (!tensors->tensors)
		return -ENOMEM;
	for (const struct weights_part *part = folder->parts; part < folder->parts + folder->part_count; part++) {
		for (uint32_t i = 0; i < part->contents->entry_count; i++) {
			const struct safetensors_entry *as = &part->contents->entries[i];
			struct average_tensor *tensor = &tensors->tensors[tensors->count++];
			int code;

			*tensor = (struct average_tensor){.as = as, .element_count = safetensors_element_count(as)};
			code = tensor_match(search, tensor, first.text[0] ? &later : &first);
			if (code == -ENOMEM)
				return code;
			tensors->found_count += code == 0;
		}
	}
	if (tensors->found_count == tensors->count)
		return 0;
	return reason_set(reason, STATUS_EARGUMENT, "%s (%u of the directory's %u tensors cannot be written)", first.text,
	                  tensors->count - tensors->found_count, tensors->count);
}

/* Collects the possible prefixes as the keys of an object: none, those with rules, and those before the folder's first name. */
static json_t *prefixes_collect(const struct safetensors *average, json_t *saved_as, const struct weights_folder *folder)
{
	const struct safetensors *first = folder->parts[0].contents;
	json_t *prefixes = json_pack("{s:n}", "");

	if (json_is_object(saved_as))
		json_object_update(prefixes, saved_as);
	for (uint32_t i = 0; i < average->entry_count && first->entry_count > 0 && json_object_size(prefixes) < PREFIX_COUNT_MAX; i++) {
		const char *name = average->entries[i].name;
		char prefix[NAME_BYTES];

		if (!ends_with(name, first->entries[0].name))
			continue;
		snprintf(prefix, sizeof(prefix), "%.*s", (int)(strlen(name) - strlen(first->entries[0].name)), name);
		json_object_set_new(prefixes, prefix, json_null());
	}
	return prefixes;
}

static bool is_better(const struct average_tensors *tensors, const struct average_tensors *best)
{
	if (tensors->found_count != best->found_count)
		return tensors->found_count > best->found_count;
	/* A prefix can pass for the name of an adapter. */
	if (!tensors->adapter.name.bytes != !best->adapter.name.bytes)
		return !tensors->adapter.name.bytes;
	return tensors->is_named && !best->is_named;
}

int average_tensors_match(const struct safetensors *average, const struct weights_folder *folder, struct average_tensors *ret_tensors,
                          struct reason *reason)
{
	json_t *saved_as = saved_as_read(average), *prefixes = prefixes_collect(average, saved_as, folder), *unused;
	struct average_tensors best = {0};
	struct reason best_reason = {""};
	const char *prefix;
	int code = -ENOMEM;

	json_object_foreach(prefixes, prefix, unused)
	{
		struct search search = {.average = average, .folder = folder, .saved_as = saved_as, .prefix = prefix};
		struct reason why = {""};
		const int found = search_run(&search, &why);

		if (best.tensors && found != -ENOMEM && !is_better(&search.tensors, &best)) {
			average_tensors_free(&search.tensors);
			continue;
		}
		average_tensors_free(&best);
		best = search.tensors;
		best_reason = why;
		code = found;
		if (code == -ENOMEM)
			break;
	}
	json_decref(prefixes);
	json_decref(saved_as);
	if (!code) {
		*ret_tensors = best;
		return 0;
	}
	*ret_tensors = (struct average_tensors){.found_count = best.found_count};
	average_tensors_free(&best);
	return code == -ENOMEM ? code : reason_set(reason, code, "%s", best_reason.text);
}

void average_tensors_free(struct average_tensors *tensors)
{
	for (uint32_t i = 0; i < tensors->count; i++)
		recipe_finish(&tensors->tensors[i].from);
	free(tensors->tensors);
	*tensors = (struct average_tensors){0};
}

/* ---- a pipeline ----------------------------------------------------------------------------------------------- */

/* The first tensor of the average that a folder gets, or NULL. */
static const struct safetensors_entry *source_first(const struct average_tensors *tensors)
{
	for (uint32_t i = 0; i < tensors->count; i++) {
		const struct recipe *recipe = &tensors->tensors[i].from;

		while (recipe->inputs)
			recipe = recipe->inputs;
		if (recipe->tensor)
			return recipe->tensor;
	}
	return NULL;
}

/* Components of one architecture fit the same tensors. Only the name of a module can tell which one is meant. */
static int twins_resolve(const struct weights_folder *pipeline, struct average_tensors *tensors, struct reason *reason)
{
	for (int names_decide = 1; names_decide >= 0; names_decide--) {
		for (uint32_t a = 0; a < pipeline->component_count; a++) {
			for (uint32_t b = 0; b < pipeline->component_count; b++) {
				if (a == b || !source_first(&tensors[a]) || source_first(&tensors[a]) != source_first(&tensors[b]))
					continue;
				if (!names_decide)
					return reason_set(reason, STATUS_EARGUMENT,
					                  "the EMA fits both %s and %s: give --like the one that was trained",
					                  input_file_name(pipeline->components[a]->path),
					                  input_file_name(pipeline->components[b]->path));
				if (tensors[a].is_named && !tensors[b].is_named)
					average_tensors_free(&tensors[b]);
			}
		}
	}
	return 0;
}

int average_tensors_match_pipeline(const struct safetensors *average, const struct weights_folder *pipeline,
                                   struct average_tensors *ret_tensors, struct reason *reason)
{
	struct reason nearest = {"none has all of its tensors in safetensors files and in the EMA"};
	uint32_t found_max = 0;
	bool fits = false;

	for (uint32_t i = 0; i < pipeline->component_count; i++) {
		struct reason why = {""};
		int code;

		if (pipeline->components[i]->part_count == 0)
			continue;
		code = average_tensors_match(average, pipeline->components[i], &ret_tensors[i], &why);
		if (code == -ENOMEM)
			return code;
		fits = fits || code == 0;
		if (code && ret_tensors[i].found_count > found_max) {
			found_max = ret_tensors[i].found_count;
			nearest = why;
		}
	}
	if (!fits)
		return reason_set(reason, STATUS_EARGUMENT, "the EMA fits no component of the pipeline: %s", nearest.text);
	return twins_resolve(pipeline, ret_tensors, reason);
}

/* ---- what is left, and reading -------------------------------------------------------------------------------- */

/* Whether a tensor is another name of one that is used. */
static bool is_tied(const struct safetensors *average, const bool *is_used, const struct safetensors_entry *entry, const uint8_t *image)
{
	const struct recipe own = recipe_of_tensor(entry);

	for (uint32_t i = 0; i < average->entry_count; i++) {
		const struct safetensors_entry *other = &average->entries[i];

		if (is_used[i] && other->dtype == entry->dtype && has_shape(&own, other) &&
		    memcmp(image + other->offset, image + entry->offset, entry->bytes) == 0)
			return true;
	}
	return false;
}

int average_tensors_left_out(const struct average_tensors *folders, uint32_t folder_count, const struct safetensors *average,
                             const uint8_t *image, struct left_out *ret_left_out)
{
	bool *is_used = calloc((size_t)average->entry_count + 1, sizeof(*is_used)), is_adapter = false;
	struct left_out left_out = {0};

	if (!is_used)
		return -ENOMEM;
	for (const struct average_tensors *tensors = folders; tensors < folders + folder_count; tensors++) {
		is_adapter = is_adapter || tensors->adapter.name.bytes;
		for (uint32_t i = 0; i < tensors->count; i++)
			recipe_mark(&tensors->tensors[i].from, average, is_used);
	}
	/* An adapter's folder is meant to lack the base model. */
	for (uint32_t i = 0; i < average->entry_count && !is_adapter; i++) {
		if (!is_used[i] && !is_tied(average, is_used, &average->entries[i], image) && left_out.count++ == 0)
			left_out.first = average->entries[i].name;
	}
	free(is_used);
	*ret_left_out = left_out;
	return 0;
}
