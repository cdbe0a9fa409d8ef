/*
 * The shortest beginning of a name that the attribute has decides. See own_names.h, and emad/_base/own_names.py for
 * the attribute of a PyTorch model, whose wrappers are known.
 */
#include "proto/format/own_names.h"

#include "proto/util/name.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>

enum {
	CHARACTERS_MAX = 20000, /* a run's attributes may have 32 KiB together */
	WILDCARDS_MAX = 3,
};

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

static bool is_beginning(const char *name, size_t bytes)
{
	return bytes == 0 || name[bytes] == '\0' || name[bytes - 1] == '.';
}

static struct own_name beginning_of(const char *name, size_t bytes)
{
	struct own_name beginning;

	snprintf(beginning.text, sizeof(beginning.text), "%.*s", (int)bytes, name);
	return beginning;
}

/* Returns the first part of a name from `part` on that is a number, or NULL. */
static const char *index_find(const char *part)
{
	for (size_t bytes; *part; part += bytes + (part[bytes] != '\0')) {
		bytes = strcspn(part, ".");
		if (bytes > 0 && strspn(part, "0123456789") == bytes)
			return part;
	}
	return NULL;
}

/* Puts "*" in the place of a name's first indices. */
static struct own_name pattern_of(const char *name, size_t wildcard_count)
{
	struct own_name pattern;
	size_t used = 0;

	for (const char *index; wildcard_count-- > 0 && (index = index_find(name)); name = strchrnul(index, '.'))
		used += (size_t)snprintf(pattern.text + used, sizeof(pattern.text) - used, "%.*s*", (int)(index - name),
					 name);
	snprintf(pattern.text + used, sizeof(pattern.text) - used, "%s", name);
	return pattern;
}

/* Puts the first indices of a stored name back into a pattern. */
static struct own_name pattern_fill(const struct own_name *pattern, const char *stored, size_t wildcard_count)
{
	struct own_name name = *pattern;

	for (char *star; wildcard_count-- > 0 && (stored = index_find(stored)) && (star = strchr(name.text, '*'));) {
		const struct own_name before = name;
		const int bytes = (int)strcspn(stored, ".");

		snprintf(star, sizeof(name.text) - (size_t)(star - name.text), "%.*s%s", bytes, stored,
			 before.text + (star - name.text) + 1);
		stored += bytes;
	}
	return name;
}

/* Drops the parts of wrappers, and of the parts "module" only the first wrapper_count. */
static struct own_name unwrapped(const char *name, size_t wrapper_count)
{
	struct own_name own = {""};
	size_t used = 0;

	for (const char *part = name, *dot; *part; part = dot + 1) {
		bool is_module;

		dot = strchrnul(part, '.');
		is_module = strncmp(part, "module.", strlen("module.")) == 0;
		if (is_module && wrapper_count > 0)
			wrapper_count--;
		else if (is_module || !*dot || !tensor_name_is_wrapper(part, (size_t)(dot - part)))
			used += (size_t)snprintf(own.text + used, sizeof(own.text) - used, "%.*s",
						 (int)(dot - part) + (*dot != '\0'), part);
		if (!*dot)
			break;
	}
	return own;
}

/* How many parts "module" all names begin with. */
static size_t wrappers_count(const char *const *given, size_t count)
{
	size_t common = SIZE_MAX;

	for (size_t i = 0; i < count && common > 0; i++) {
		const struct own_name own = unwrapped(given[i], 0);
		size_t leading = 0;

		while (strncmp(own.text + leading * strlen("module."), "module.", strlen("module.")) == 0)
			leading++;
		common = leading < common ? leading : common;
	}
	return common;
}

/* Notes what each beginning of a stored name stands for in the own name; null if its tensors disagree on that. */
static int meanings_add(json_t *meanings, const char *stored, const char *own)
{
	const size_t bytes = strlen(stored), own_bytes = strlen(own);

	for (size_t end = 0; end <= bytes; end++) {
		const size_t own_end = own_bytes - (bytes - end);
		json_t *known, *meaning;

		if (!is_beginning(stored, end))
			continue;
		known = json_object_get(meanings, beginning_of(stored, end).text);
		meaning = own_end <= own_bytes && is_beginning(own, own_end) && strcmp(own + own_end, stored + end) == 0
				  ? json_stringn_nocheck(own, own_end)
				  : json_null();
		if (meaning && known && !json_equal(known, meaning)) {
			json_decref(meaning);
			meaning = json_null();
		}
		if (json_object_set_new(meanings, beginning_of(stored, end).text, meaning))
			return -ENOMEM;
	}
	return 0;
}

/* Adds the shortest beginning of a stored name that has one meaning, unless it means itself. 1: there is none. */
static int beginning_add(json_t *names, const json_t *meanings, const char *stored)
{
	for (size_t end = 0; end <= strlen(stored); end++) {
		json_t *meaning =
			is_beginning(stored, end) ? json_object_get(meanings, beginning_of(stored, end).text) : NULL;

		if (!json_is_string(meaning))
			continue;
		if (json_string_length(meaning) == end)
			return 0;
		return json_object_set(names, beginning_of(stored, end).text, meaning) ? -ENOMEM : 0;
	}
	return 1;
}

/* *ret_names is NULL if the wildcards make names alike that differ in the model. */
static int mapping_create(const char *const *given, size_t count, size_t wildcard_count, json_t **ret_names)
{
	const size_t wrapper_count = wrappers_count(given, count);
	json_t *meanings = json_object(), *names = json_object();
	int code = meanings && names ? 0 : -ENOMEM;
	bool is_ambiguous = false;

	for (size_t i = 0; i < count && !code; i++)
		code = meanings_add(meanings, pattern_of(stored_name_of(given[i], false).text, wildcard_count).text,
				    pattern_of(unwrapped(given[i], wrapper_count).text, wildcard_count).text);
	for (size_t i = 0; i < count && code >= 0; i++) {
		code = beginning_add(names, meanings,
				     pattern_of(stored_name_of(given[i], false).text, wildcard_count).text);
		is_ambiguous |= code > 0 && wildcard_count > 0;
	}
	*ret_names = code >= 0 && !is_ambiguous ? json_incref(names) : NULL;
	json_decref(names);
	json_decref(meanings);
	return code < 0 ? code : 0;
}

int own_names_create(const char *const *given, size_t count, json_t **ret_names)
{
	json_t *names = NULL, *shorter;
	int code = mapping_create(given, count, 0, &names);

	for (size_t i = 1; i <= WILDCARDS_MAX && !code && json_dumpb(names, NULL, 0, JSON_COMPACT) > CHARACTERS_MAX;
	     i++) {
		code = mapping_create(given, count, i, &shorter);
		if (shorter) {
			json_decref(names);
			names = shorter;
		}
	}
	if (!code)
		*ret_names = json_object_size(names) > 0 ? json_incref(names) : NULL;
	json_decref(names);
	return code;
}

struct own_name own_name_of(const json_t *names, const char *stored)
{
	const bool is_stored = names && strcmp(stored_name_of(stored, false).text, stored) == 0;
	struct own_name own;

	for (size_t wildcard_count = 0; is_stored && wildcard_count <= WILDCARDS_MAX; wildcard_count++) {
		const struct own_name pattern = pattern_of(stored, wildcard_count);

		for (size_t end = 0, bytes = strlen(pattern.text); end <= bytes; end++) {
			const char *begin;

			if (!is_beginning(pattern.text, end))
				continue;
			begin = json_string_value(json_object_get(names, beginning_of(pattern.text, end).text));
			if (begin) {
				snprintf(own.text, sizeof(own.text), "%s%s", begin, pattern.text + end);
				return pattern_fill(&own, stored, wildcard_count);
			}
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
