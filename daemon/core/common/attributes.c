/*
 * Checking attributes with jansson. See attributes.h.
 */
#include "daemon/core/common/attributes.h"

#include <errno.h>
#include <jansson.h>
#include <stdlib.h>
#include <string.h>

#include "proto/format/json_text.h"
#include "proto/wire/limits.h"

static int object_parse(const char *what, size_t bytes_max, const char *text, size_t bytes, char **ret_json,
                        struct reason *reason)
{
	struct reason why = { "" };
	json_t *root = NULL;
	char *json;
	int code;

	if (bytes > bytes_max)
		return reason_set(reason, STATUS_ELIMIT,
		                  "the %s are %zu bytes of JSON, and the limit is %zu: make them smaller", what,
		                  bytes, bytes_max);
	code = json_text_parse(text, bytes, &root, &why);
	if (code == STATUS_EARGUMENT)
		return reason_set(reason, code, "the %s are not valid JSON: %s", what, why.text);
	if (code)
		return code;
	if (!json_is_object(root)) {
		json_decref(root);
		return reason_set(reason, STATUS_EARGUMENT, "the %s must be a JSON object, {\"name\": value, ...}",
		                  what);
	}
	json = json_text(root);
	json_decref(root);
	if (!json)
		return -ENOMEM;
	if (strlen(json) > bytes_max) {
		code = reason_set(reason, STATUS_ELIMIT, "the %s are %zu bytes of JSON, and the limit is %zu: make "
		                  "them smaller", what, strlen(json),
		                  bytes_max);
		free(json);
		return code;
	}
	*ret_json = json;
	return 0;
}

int attributes_parse(const char *text, size_t bytes, char **ret_json, struct reason *reason)
{
	return object_parse("attributes", ATTRIBUTES_BYTES_MAX, text, bytes, ret_json, reason);
}

int metadata_parse(const char *text, size_t bytes, char **ret_json, struct reason *reason)
{
	return object_parse("metadata", METADATA_BYTES_MAX, text, bytes, ret_json, reason);
}

uint64_t metadata_weights(const char *json, uint64_t pushed)
{
	struct reason reason;
	json_t *root = NULL;
	const char *text;
	uint64_t sum;

	if (!json || !strstr(json, "emad.weights") || json_text_parse(json, strlen(json), &root, &reason) != 0)
		return pushed;
	text = json_string_value(json_object_get(root, "emad.weights"));
	sum = text ? strtoull(text, NULL, 16) : pushed;
	json_decref(root);
	return sum;
}

uint32_t attributes_nodes(const char *json, uint32_t *ret_node)
{
	struct reason reason;
	json_t *root = NULL, *mark;
	json_int_t count;

	if (json_text_parse(json, strlen(json), &root, &reason) != 0)
		return 1;
	mark = json_object_get(root, "emad.nodes");
	count = json_integer_value(json_object_get(mark, "nodes"));
	if (ret_node)
		*ret_node = (uint32_t)json_integer_value(json_object_get(mark, "node"));
	json_decref(root);
	return count > 1 ? (uint32_t)count : 1;
}

char *attributes_plain(const char *json)
{
	enum { CELL_BYTES_MAX = 256 };
	json_t *root = NULL, *value;
	struct reason reason;
	const char *key;
	char *plain;
	void *next;

	if (!json)
		return strdup("{}");
	if (json_text_parse(json, strlen(json), &root, &reason) != 0)
		return NULL;
	json_object_foreach_safe(root, next, key, value)
		if (json_is_object(value) || json_is_array(value) || json_string_length(value) > CELL_BYTES_MAX ||
		    strncmp(key, "emad.", strlen("emad.")) == 0)
			json_object_del(root, key);
	plain = json_text(root);
	json_decref(root);
	return plain;
}

uint32_t attributes_shards(const char *json)
{
	struct reason reason;
	json_t *root = NULL;
	json_int_t count;

	if (!json || json_text_parse(json, strlen(json), &root, &reason) != 0)
		return 1;
	count = json_integer_value(json_object_get(json_object_get(root, "emad.nodes"), "shards"));
	json_decref(root);
	return count > 0 ? (uint32_t)count : attributes_nodes(json, NULL);
}

bool attributes_copy_of(const char *json, const char *name, char ret_original[MODEL_NAME_BYTES_MAX + 1])
{
	const char *suffix = strrchr(name, '+');
	struct reason reason;
	json_t *root = NULL;
	bool is_copy;

	strcpy(ret_original, name);
	if (!suffix || !json || json_text_parse(json, strlen(json), &root, &reason) != 0)
		return false;
	is_copy = json_is_true(json_object_get(json_object_get(root, "emad.nodes"), "copy"));
	json_decref(root);
	if (is_copy)
		ret_original[suffix - name] = '\0';
	return is_copy;
}
