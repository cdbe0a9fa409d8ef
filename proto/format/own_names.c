/*
 * Looks each beginning of a name up in the attribute. See own_names.h, and emad/_base/own_names.py for the writer.
 */
#include "proto/format/own_names.h"

#include "proto/util/name.h"

#include <stdio.h>
#include <string.h>

json_t *own_names_read(const struct safetensors *contents)
{
	const char *text = safetensors_metadata_get(contents, "emad.attributes");
	json_t *attributes =
		text && strstr(text, "\"emad.names\"") ? json_loads(text, JSON_DECODE_INT_AS_REAL, NULL) : NULL;
	json_t *names = json_incref(json_object_get(attributes, "emad.names"));

	json_decref(attributes);
	return names;
}

/* Of two tensors that differ only in "module", one is stored with "module_" in its place. */
static struct own_name stored_name_of(const char *name, bool is_marked)
{
	struct own_name stored = {""};
	size_t used = 0;

	if (strlen(name) > TENSOR_NAME_BYTES_MAX)
		return stored;
	if (!is_marked)
		tensor_name_canonical(name, strlen(name), stored.text, sizeof(stored.text));
	for (const char *part = name; is_marked && *part;
	     part += strcspn(part, ".") + (part[strcspn(part, ".")] != '\0'))
		used += (size_t)snprintf(stored.text + used, sizeof(stored.text) - used, "%s%.*s%s",
					 part == name ? "" : ".", (int)strcspn(part, "."), part,
					 strncmp(part, "module.", strlen("module.")) ? "" : "_");
	return stored;
}

struct own_name own_name_of(const json_t *names, const char *stored)
{
	const size_t bytes = strlen(stored);
	const bool is_stored = names && strcmp(stored_name_of(stored, false).text, stored) == 0;
	struct own_name own;

	for (size_t end = 0; is_stored && end <= bytes; end++) {
		const char *begin;

		if (end > 0 && end < bytes && stored[end - 1] != '.')
			continue;
		snprintf(own.text, sizeof(own.text), "%.*s", (int)end, stored);
		begin = json_string_value(json_object_get(names, own.text));
		if (begin) {
			snprintf(own.text, sizeof(own.text), "%s%s", begin, stored + end);
			return own;
		}
	}
	snprintf(own.text, sizeof(own.text), "%s", stored);
	return own;
}

const struct safetensors_entry *own_names_find(const struct safetensors *contents, const json_t *names,
					       const char *name)
{
	const struct safetensors_entry *entry = safetensors_find(contents, name);

	if (!entry && names)
		entry = safetensors_find(contents, own_name_of(names, name).text);
	for (int is_marked = 1; !entry && is_marked >= 0 && strstr(name, "module."); is_marked--)
		entry = safetensors_find(contents, stored_name_of(name, is_marked).text);
	return entry;
}
