/*
 * Divides a path into its parts. See web_path.h.
 */
#include "daemon/core/http/web_path.h"

#include "proto/util/percent.h"

#include <stdio.h>
#include <errno.h>
#include <stdbool.h>
#include <string.h>

static const struct {
	const char *path;
	enum web_resource resource;
} plain[] = {
	{ "/", WEB_PAGE },        { "/metrics", WEB_METRICS },  { "/healthz", WEB_HEALTH },
	{ "/readyz", WEB_READY }, { "/v1/status", WEB_STATUS }, { "/v1/models", WEB_MODELS },
};

static const char MODELS[] = "/v1/models/", RECENT[] = "/v1/recent/", RUNS[] = "/v1/runs/", SUFFIX[] = ".safetensors";

/* Reads `count` characters of a path into a name, and replaces their escapes. */
static int name_read(const char *text, size_t count, const char *what, char *name, size_t capacity, size_t *ret_bytes,
                     struct reason *reason)
{
	char decoded[3 * (MODEL_NAME_BYTES_MAX + 1) + 1];

	/* If this cuts the text, it is too long for a name even if it consists of escapes. */
	(void)snprintf(decoded, sizeof decoded, "%.*s", (int)count, text);
	if (!percent_decode(decoded) && count < sizeof decoded)
		return reason_set(reason, STATUS_ENAME,
		                  "'%%' in a path must be followed by two hexadecimal digits other than 00, as in %%2F");
	*ret_bytes = strlen(decoded);
	if (*ret_bytes >= capacity)
		return reason_set(reason, STATUS_ENAME, "the %s name in the path is longer than %zu bytes", what,
		                  capacity - 1 < RUN_NAME_BYTES_MAX ? capacity - 1 : RUN_NAME_BYTES_MAX);
	strcpy(name, decoded);
	return 0;
}

static bool ends_in_suffix(const char *text, size_t count)
{
	return count > sizeof SUFFIX - 1 && memcmp(text + count - (sizeof SUFFIX - 1), SUFFIX, sizeof SUFFIX - 1) == 0;
}

static int model_parse(const char *names, struct web_path *path, struct reason *reason)
{
	const char *slash = strrchr(names, '/');
	size_t model_count = strlen(names), profile_count = slash ? strlen(slash + 1) : 0;
	int code = 0;

	path->resource = WEB_MODEL;
	if (slash && ends_in_suffix(slash + 1, profile_count)) {
		path->resource = WEB_IMAGE;
		model_count = (size_t)(slash - names);
		code = name_read(slash + 1, profile_count - (sizeof SUFFIX - 1), "profile", path->profile,
		                 sizeof path->profile, &path->profile_bytes, reason);
	}
	if (!code)
		code = name_read(names, model_count, "model", path->model, sizeof path->model, &path->model_bytes,
		                 reason);
	return code;
}

/* Returns the text behind a prefix; NULL: the prefix is not there, or nothing follows it. */
static const char *behind(const char *text, const char *prefix)
{
	size_t count = strlen(prefix);

	return strncmp(text, prefix, count) == 0 && text[count] ? text + count : NULL;
}

int web_path_parse(const char *text, struct web_path *ret_path, struct reason *reason)
{
	struct web_path path = { .resource = WEB_PAGE };
	const char *model = behind(text, MODELS), *recent = behind(text, RECENT), *runs = behind(text, RUNS);
	const char *name = recent ? recent : runs;
	int code;

	for (size_t i = 0; i < sizeof plain / sizeof plain[0]; i++) {
		if (strcmp(text, plain[i].path) != 0)
			continue;
		path.resource = plain[i].resource;
		*ret_path = path;
		return 0;
	}
	if (!model && !name)
		return reason_set(reason, -ENOENT,
		                  "there is nothing at '%.100s'; valid paths are /, /metrics, /healthz, /readyz, "
		                  "/v1/status, /v1/models, /v1/models/MODEL, /v1/models/MODEL/PROFILE.safetensors, "
		                  "/v1/recent/MODEL and /v1/runs/MODEL",
		                  text);
	path.resource = recent ? WEB_RECENT : WEB_RUNS;
	code = model ? model_parse(model, &path, reason)
	              : name_read(name, strlen(name), "model", path.model, sizeof path.model, &path.model_bytes, reason);
	if (code)
		return code;
	*ret_path = path;
	return 0;
}
