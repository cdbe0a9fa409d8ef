/*
 * JSON as text, and back, where memory may be short. jansson (2.14) does not say so: json_dumps drops a piece of the text,
 * and json_loadb calls the text wrong, or drops a character of a string.
 */
#pragma once

#include <stddef.h>

#include "proto/wire/status.h"

struct json_t;

/* Writes compact JSON, to be freed with free(). NULL: there is no memory, or no value. */
char *json_text(const struct json_t *root);

/*
 * As json_text, for terminals: escapes all characters beyond ASCII. A terminal obeys some of them (U+009B begins a control
 * sequence), and others turn a line around (U+202E).
 */
char *json_text_ascii(const struct json_t *root);

/* A string that JSON can hold whatever the paths in it are: see sentence_escape. NULL when there is no memory. */
struct json_t *json_text_string(const char *format, ...) __attribute__((format(printf, 1, 2)));

/*
 * Parses any JSON value. Refuses an object that has a member twice. -ENOMEM, or STATUS_EARGUMENT with what is wrong, and where
 * ("... at byte 6").
 */
int json_text_parse(const char *text, size_t bytes, struct json_t **ret_root, struct reason *reason);

/* Parses a value of a file's metadata, which anybody may have written: *ret_root is NULL if it is NULL or no JSON. -ENOMEM. */
int json_text_parse_optional(const char *text, struct json_t **ret_root);
