/*
 * Paths of HTTP requests, as they stand in the request: %-escapes are read here, after the path was divided at its
 * slashes.
 *
 *     /v1/models/MODEL                          a model
 *     /v1/models/MODEL/PROFILE.safetensors      an average of it
 *     /v1/recent/MODEL                          its last hour
 *     /v1/runs/MODEL                            its current run and its archived ones
 *
 * A model's name may hold slashes and dots, so which is which must not depend on what models there are. The last part
 * is a profile if it ends in ".safetensors" and is not the only one; all parts before it, or else all of them, are the
 * model's name. Slashes of a name may stand as they are or as %2F: "/v1/models/run42/net/ema.safetensors" and
 * "/v1/models/run42%2Fnet/ema.safetensors" are the same. A model "a/b.safetensors" is "/v1/models/a%2Fb.safetensors",
 * and nothing else: a client that writes the slashes of names as %2F always gets the model that it names.
 */
#pragma once

#include <stddef.h>

#include "proto/wire/limits.h"
#include "proto/wire/status.h"

enum web_resource {
	WEB_PAGE,    /* / */
	WEB_METRICS, /* /metrics */
	WEB_HEALTH,  /* /healthz */
	WEB_READY,   /* /readyz */
	WEB_STATUS,  /* /v1/status */
	WEB_MODELS,  /* /v1/models */
	WEB_MODEL,
	WEB_IMAGE,
	WEB_RECENT,
	WEB_RUNS,
};

struct web_path {
	enum web_resource resource;
	char model[MODEL_NAME_BYTES_MAX + 1];     /* not checked further; may hold a NUL */
	size_t model_bytes;
	char profile[PROFILE_NAME_BYTES_MAX + 1]; /* not checked further; may hold a NUL */
	size_t profile_bytes;
};

/* -ENOENT: there is no such path; STATUS_ENAME: a name that is too long, or a broken escape. With a sentence. */
int web_path_parse(const char *path, struct web_path *ret_path, struct reason *reason);
