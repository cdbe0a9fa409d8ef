/*
 * Compares tensors with names and patterns. See selection.h.
 */
#include "client/view/selection.h"

#include "proto/format/own_names.h"
#include "proto/schedule/profile.h"
#include "proto/util/name.h"
#include "proto/util/nearest.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static bool is_pattern(const char *text)
{
	return text[strcspn(text, "*?[")];
}

/*
 * How far a name is from a pattern. Compares the name's beginning with the letters before the pattern's first sign; if there are
 * none, the name's end with the letters behind its last sign.
 */
static unsigned pattern_distance(const char *pattern, const char *name)
{
	const size_t head_bytes = strcspn(pattern, "*?["), name_bytes = strlen(name);
	const char *tail = pattern + head_bytes;
	char a[NEAREST_BYTES_MAX + 1], b[NEAREST_BYTES_MAX + 1];

	if (head_bytes > 0) {
		snprintf(a, sizeof(a), "%.*s", (int)head_bytes, pattern);
		snprintf(b, sizeof(b), "%.*s", (int)head_bytes, name);
		return edit_distance(a, b);
	}
	while (tail[strcspn(tail, "*?[]")])
		tail += strcspn(tail, "*?[]") + 1;
	return edit_distance(tail, strlen(tail) < name_bytes ? name + name_bytes - strlen(tail) : name);
}

/* How far a name is from a tensor's. What a node has of a tensor is called like the whole, with a box behind it. */
static unsigned name_distance(const char *text, const char *name)
{
	char whole[NEAREST_BYTES_MAX + 1];

	snprintf(whole, sizeof(whole), "%.*s", (int)tensor_name_whole_bytes(name), name);
	return edit_distance(text, whole);
}

static const char *text_nearest(const struct safetensors *tensors, const char *text)
{
	unsigned nearest_distance = UINT_MAX;
	const char *nearest = NULL;

	for (uint32_t i = 0; i < tensors->entry_count; i++) {
		const char *name = tensors->entries[i].name;
		unsigned distance = is_pattern(text) ? pattern_distance(text, name) : name_distance(text, name);

		if (distance < nearest_distance) {
			nearest_distance = distance;
			nearest = name;
		}
	}
	return nearest;
}

static int text_unknown(const struct safetensors *tensors, const char *text, const char *model, struct reason *reason)
{
	const char *nearest = text_nearest(tensors, text);

	return reason_set(reason, -ENOENT, "model '%s' has no tensor %s'%.*s' in this EMA%s%.*s%s", model,
	                  is_pattern(text) ? "that matches " : "", sentence_name_bytes(text), text,
	                  nearest ? "; the nearest is '" : "", nearest ? sentence_name_bytes(nearest) : 0,
	                  nearest ? nearest : "", nearest ? "'" : "");
}

/* Marks the tensors that a text names or matches. Returns whether there is one. */
static bool text_choose(const struct safetensors *tensors, const json_t *names, const char *text, bool *chosen)
{
	const struct safetensors_entry *entry = own_names_find(tensors, NULL, text);
	bool is_any = false;

	if (entry) {
		chosen[entry - tensors->entries] = true;
		return true;
	}
	for (uint32_t i = 0; is_pattern(text) && i < tensors->entry_count; i++) {
		const char *stored = tensors->entries[i].name;

		if (!pattern_matches(text, stored) && !(names && pattern_matches(text, own_name_of(names, stored).text)))
			continue;
		chosen[i] = true;
		is_any = true;
	}
	return is_any;
}

int selection_create(const struct safetensors *tensors, const char *const *texts, size_t text_count, const char *model,
                     bool **ret_chosen, struct reason *reason)
{
	bool *chosen = calloc((size_t)tensors->entry_count + 1, sizeof(*chosen));
	json_t *names = own_names_read(tensors);
	int code = chosen ? 0 : -ENOMEM;

	for (size_t i = 0; i < text_count && code == 0; i++) {
		if (!texts[i])
			code = reason_set(reason, STATUS_EARGUMENT, "tensor %zu of %zu is NULL", i, text_count);
		else if (!text_choose(tensors, names, texts[i], chosen))
			code = text_unknown(tensors, texts[i], model, reason);
	}
	json_decref(names);
	if (code) {
		free(chosen);
		return code;
	}
	*ret_chosen = chosen;
	return 0;
}
