/*
 * Reads the names out of the attributes, which are JSON in the metadata. See safetensors_tied.h.
 */
#include "proto/format/safetensors_tied.h"

#include "proto/format/json_read.h"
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
};

/* Steps into an object that is a member of the one that comes next. Whether there is one. */
static bool member_enter(struct json_read *reader, const char *member)
{
	char word[16];

	if (!json_read_take(reader, '{'))
		return false;
	do {
		if (json_read_word(reader, word, sizeof(word), NULL) != 0 || json_read_expect(reader, ':', NULL) != 0)
			return false;
		if (strcmp(word, member) == 0)
			return json_read_take(reader, '{');
		if (json_read_skip(reader, NULL) != 0)
			return false;
	} while (json_read_take(reader, ','));
	return false;
}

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
	if (safetensors_find(safetensors, name) || tensor_name_check(name, strlen(name), NULL) != 0 ||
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

static int names_read(struct json_read *reader, const struct safetensors *safetensors, struct names *names)
{
	char name[TENSOR_NAME_BYTES_MAX + 1], known[TENSOR_NAME_BYTES_MAX + 1];
	int code = 0;

	do {
		const struct safetensors_entry *tensor;

		if (json_read_string(reader, name, sizeof(name), NULL) != 0 || json_read_expect(reader, ':', NULL) != 0 ||
		    json_read_string(reader, known, sizeof(known), NULL) != 0)
			break;
		tensor = safetensors_find(safetensors, known);
		if (tensor)
			code = tie(safetensors, name, tensor, names);
		else if (is_module(name) && is_module(known))
			code = module_tie(safetensors, name, known, names);
	} while (code == 0 && json_read_take(reader, ','));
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

int safetensors_tie(struct safetensors *safetensors)
{
	const char *attributes = safetensors_metadata_get(safetensors, "emad.attributes");
	struct names names = {0};
	struct json_read reader;
	int code = 0;

	if (!safetensors_has_tied(safetensors))
		return 0;
	reader = (struct json_read){.begin = attributes, .at = attributes, .end = attributes + strlen(attributes)};
	if (member_enter(&reader, "emad.tied"))
		code = names_read(&reader, safetensors, &names);
	if (code == 0 && names.count > 0)
		code = names_take(safetensors, &names);
	for (uint32_t i = 0; i < names.count; i++)
		free(names.entries[i].name);
	free(names.entries);
	return code;
}
