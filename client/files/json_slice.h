/*
 * Looks up values in a JSON text without building a tree, because the library does not link a JSON parser. A value that
 * is absent or malformed is an empty slice, in which every further lookup fails, too. Pure.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The text of one value, without white space in front. It is borrowed from the document. */
struct json_slice {
	const char *text;
	size_t bytes;
};

/* text may be NULL. */
struct json_slice json_slice_of(const char *text);

struct json_slice json_slice_member(struct json_slice object, const char *key);
struct json_slice json_slice_item(struct json_slice array, size_t index);

/*
 * Take the next item off an array, or the next member off an object. `rest` starts as the whole value. They return
 * false at its end. A key includes its quotes.
 */
bool json_slice_next(struct json_slice *rest, struct json_slice *ret_item);
bool json_slice_next_member(struct json_slice *rest, struct json_slice *ret_key, struct json_slice *ret_value);

/* Whether a value is written exactly like this, as in "true" or "\"ema\"". */
bool json_slice_is(struct json_slice value, const char *text);
bool json_slice_equal(struct json_slice one, struct json_slice other);

/* A whole number without a sign, or else `fallback`. */
uint64_t json_slice_number(struct json_slice value, uint64_t fallback);

/* Any number, or else NaN. */
double json_slice_real(struct json_slice value);

/* Decodes a string. False: the value is none, or does not fit. */
bool json_slice_string(struct json_slice value, char *text, size_t capacity);
