/*
 * Looks up members of Jansson's objects. An object may be NULL or another kind of value, so lookups can be chained.
 */
#pragma once

#include <jansson.h>
#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* JSON's integers are signed, so emad stores an unsigned number as the integer with the same 64 bits. */
static inline uint64_t member_number(const json_t *object, const char *key, uint64_t fallback)
{
	const json_t *value = json_object_get(object, key);

	return json_is_integer(value) ? (uint64_t)json_integer_value(value) : fallback;
}

/* Returns "" if the member is missing or is no string. The text is borrowed from the object. */
static inline const char *member_string(const json_t *object, const char *key)
{
	const char *text = json_string_value(json_object_get(object, key));

	return text ? text : "";
}

static inline bool member_is_true(const json_t *object, const char *key)
{
	return json_is_true(json_object_get(object, key));
}

/* Returns whether an array has this integer. */
static inline bool array_has_number(const json_t *array, uint64_t number)
{
	for (size_t i = 0; i < json_array_size(array); i++) {
		const json_t *item = json_array_get(array, i);

		if (json_is_integer(item) && (uint64_t)json_integer_value(item) == number)
			return true;
	}
	return false;
}

/* Returns the first object of an array whose member `key` is that string, or NULL. It is borrowed from the array. */
static inline json_t *array_find(const json_t *array, const char *key, const char *text)
{
	for (size_t i = 0; i < json_array_size(array); i++)
		if (strcmp(member_string(json_array_get(array, i), key), text) == 0)
			return json_array_get(array, i);
	return NULL;
}
