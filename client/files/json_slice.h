/*
 * Looks up values in a JSON text without building a tree, because libemad does not link a JSON library.
 *
 * An absent or malformed value is an empty slice. Any lookup in an empty slice gives another, so callers can chain
 * lookups and check only the result.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Refers to the text of one value, without leading white space. The text is borrowed from the document. */
struct json_slice {
	const char *text;
	size_t bytes;
};

/* Returns the slice of a whole document, or an empty slice if `text` is NULL. */
struct json_slice json_slice_of(const char *text);

/* Returns the value of an object's member, or an empty slice. */
struct json_slice json_slice_member(struct json_slice object, const char *key);
/* Returns an item of an array, or an empty slice. */
struct json_slice json_slice_item(struct json_slice array, size_t index);

/*
 * These two iterate over an array and an object. Set *rest to the whole value first; each call advances it. They return
 * false at the end. A key includes its quotes.
 */
bool json_slice_next(struct json_slice *rest, struct json_slice *ret_item);
bool json_slice_next_member(struct json_slice *rest, struct json_slice *ret_key, struct json_slice *ret_value);

/* Returns whether a value's JSON text is exactly `text`, such as "true" or "\"ema\"". */
bool json_slice_is(struct json_slice value, const char *text);
/* Returns whether two values have the same JSON text. */
bool json_slice_equal(struct json_slice one, struct json_slice other);

/* Returns the value of an unsigned integer, or `fallback` for anything else. */
uint64_t json_slice_number(struct json_slice value, uint64_t fallback);

/* Returns the value of a number, or NaN for anything else. */
double json_slice_real(struct json_slice value);

/* Decodes a string into `text`. Returns false if the value is not a string, or does not fit. */
bool json_slice_string(struct json_slice value, char *text, size_t capacity);
