/*
 * Writes JSON after measuring it, and reads it twice to compare. See json_text.h.
 */
#include "proto/format/json_text.h"

#include <errno.h>
#include <jansson.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { ESCAPED_BYTES = 4 }; /* how many bytes one byte of a path becomes at most */

static char *text_make(const struct json_t *root, size_t flags)
{
	size_t bytes = root ? json_dumpb(root, NULL, 0, flags) : 0;
	char *text = bytes > 0 ? malloc(bytes + 1) : NULL;

	if (!text)
		return NULL;
	if (json_dumpb(root, text, bytes, flags) != bytes) {
		free(text);
		return NULL;
	}
	text[bytes] = '\0';
	return text;
}

char *json_text(const struct json_t *root)
{
	return text_make(root, JSON_COMPACT);
}

char *json_text_ascii(const struct json_t *root)
{
	return text_make(root, JSON_COMPACT | JSON_ENSURE_ASCII);
}

json_t *json_text_string(const char *format, ...)
{
	va_list arguments;
	char *text, *shown;
	json_t *string = NULL;
	int bytes;

	va_start(arguments, format);
	bytes = vasprintf(&text, format, arguments);
	va_end(arguments);
	if (bytes < 0)
		return NULL;
	shown = malloc(ESCAPED_BYTES * (size_t)bytes + 1);
	if (shown) {
		sentence_escape(shown, ESCAPED_BYTES * (size_t)bytes + 1, text);
		string = json_string(shown);
	}
	free(shown);
	free(text);
	return string;
}

int json_text_parse(const char *text, size_t bytes, struct json_t **ret_root, struct reason *reason)
{
	json_error_t error;
	json_t *root = json_loadb(text, bytes, JSON_REJECT_DUPLICATES, NULL);
	json_t *again = json_loadb(text, bytes, JSON_REJECT_DUPLICATES, &error);
	void *room = root && again ? NULL : malloc(bytes + 1);
	bool is_wrong = !root && !again && room && error.text[0] && json_error_code(&error) != json_error_out_of_memory;

	free(room);
	if (root && again && json_equal(root, again)) {
		json_decref(again);
		*ret_root = root;
		return 0;
	}
	json_decref(root);
	json_decref(again);
	return is_wrong ? reason_set(reason, STATUS_EARGUMENT, "%s at byte %d", error.text, error.position) : -ENOMEM;
}

int json_text_parse_optional(const char *text, struct json_t **ret_root)
{
	*ret_root = NULL;
	return text && json_text_parse(text, strlen(text), ret_root, NULL) == -ENOMEM ? -ENOMEM : 0;
}
