/*
 * Reads the names out of the attributes, which are JSON in the metadata. See safetensors_tied.h.
 */
#include "proto/format/safetensors_tied.h"

#include "proto/format/json_member.h"
#include "proto/format/json_text.h"
#include "proto/format/own_names.h"
#include "proto/format/safetensors_sort.h"
#include "proto/util/array.h"
#include "proto/util/name.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct names {
	uint32_t count;
	uint64_t capacity;
	struct safetensors_entry *entries; /* owned, as are their names */
	const json_t *own; /* the attribute emad.names, or NULL */
	bool is_mutual;    /* the registered name may be the one that is missing */
};

static int name_add(struct names *names, const char *name, const struct safetensors_entry *tensor)
{
	struct safetensors_entry *entries = array_grow(names->entries, names->count, &names->capacity, sizeof(*entries));

	if (!entries)
		return -ENOMEM;
	names->entries = entries;
	entries += names->count;
	*entries = *tensor;
	entries->name = strdup(name);
	if (!entries->name)
		return -ENOMEM;
	names->count++;
	return 0;
}

/* Leaves out names that another tensor has, or that none may have. */
static int tie(const struct safetensors *safetensors, const char *name, const struct safetensors_entry *tensor, struct names *names)
{
	if (safetensors_find(safetensors, own_name_of(names->own, name).text) || safetensors_find(safetensors, name) ||
	    tensor_name_check(name, strlen(name), NULL) != 0 ||
	    safetensors->entry_count + names->count >= TENSOR_COUNT_MAX)
		return 0;
	return name_add(names, name, tensor);
}

static bool is_module(const char *name)
{
	return name[0] && name[strlen(name) - 1] == '.';
}

/* All tensors in the known module have such a name in the other one, too. */
static int module_tie(const struct safetensors *safetensors, const char *module, const char *known, struct names *names)
{
	const size_t known_bytes = strlen(known);
	char name[2 * TENSOR_NAME_BYTES_MAX + 1];
	int code = 0;

	for (uint32_t i = 0; code == 0 && i < safetensors->entry_count; i++) {
		const struct safetensors_entry *tensor = &safetensors->entries[i];

		if (strncmp(tensor->name, known, known_bytes) != 0)
			continue;
		snprintf(name, sizeof(name), "%s%s", module, tensor->name + known_bytes);
		code = tie(safetensors, name, tensor, names);
	}
	return code;
}

static int names_read(json_t *tied, const struct safetensors *safetensors, struct names *names)
{
	const char *name;
	json_t *value;
	int code = 0;

	json_object_foreach(tied, name, value) {
		const char *known = json_string_value(value);
		const struct safetensors_entry *tensor;

		if (code || !known)
			break;
		tensor = safetensors_find(safetensors, known);
		if (tensor)
			code = tie(safetensors, name, tensor, names);
		else if (names->is_mutual && safetensors_find(safetensors, name))
			code = tie(safetensors, known, safetensors_find(safetensors, name), names);
		else if (is_module(name) && is_module(known))
			code = module_tie(safetensors, name, known, names);
	}
	return code;
}

static int names_take(struct safetensors *safetensors, struct names *names)
{
	const size_t count = (size_t)safetensors->entry_count + names->count;
	struct safetensors_entry *entries = realloc(safetensors->entries, count * sizeof(*entries));

	if (!entries)
		return -ENOMEM;
	safetensors->entries = entries;
	memcpy(entries + safetensors->entry_count, names->entries, names->count * sizeof(*entries));
	safetensors->entry_count = (uint32_t)count;
	names->count = 0;
	return safetensors_sort_names(safetensors);
}

bool safetensors_has_tied(const struct safetensors *safetensors)
{
	const char *attributes = safetensors_metadata_get(safetensors, "emad.attributes");

	return attributes && strstr(attributes, "\"emad.tied\"");
}

int safetensors_tie(struct safetensors *safetensors, const struct safetensors *described)
{
	struct names names = {.is_mutual = described != safetensors};
	json_t *attributes;
	int code;

	if (!safetensors_has_tied(described))
		return 0;
	code = json_text_parse_optional(safetensors_metadata_get(described, "emad.attributes"), &attributes);
	names.own = json_object_get(attributes, "emad.names");
	if (code == 0)
		code = names_read(json_object_get(attributes, "emad.tied"), safetensors, &names);
	json_decref(attributes);
	if (code == 0 && names.count > 0)
		code = names_take(safetensors, &names);
	for (uint32_t i = 0; i < names.count; i++)
		free(names.entries[i].name);
	free(names.entries);
	return code;
}

void safetensors_untie(struct safetensors *safetensors, uint32_t count)
{
	uint32_t kept_count = 0;

	for (uint32_t i = 0; i < safetensors->entry_count; i++) {
		if (safetensors->by_name[i] < count)
			safetensors->by_name[kept_count++] = safetensors->by_name[i];
	}
	while (safetensors->entry_count > count)
		free(safetensors->entries[--safetensors->entry_count].name);
}
