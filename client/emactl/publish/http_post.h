/*
 * Sends a JSON body to a server on the user's own network, and reads the answer. Without TLS.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct http_url {
	char host[256];
	char port[16];
	char path[512]; /* begins with a slash; without the query */
	char query[1024]; /* what follows the question mark, without escapes; "" */
};

/* "http://host:30000/path?query". STATUS_EARGUMENT with a sentence. */
int http_url_parse(const char *text, struct http_url *ret_url, struct reason *reason);

/*
 * Sends a body to a path of the url's server and reads the whole answer, before the deadline (wait.h). token: for `Authorization:
 * Bearer`, or NULL.
 * 0: the status was 200 to 299, and the answer is no JSON with "success": false. -ENOENT: the status was 404. -EPROTO: any other.
 * Both come with the beginning of the answer. -ETIMEDOUT, -errno.
 */
int http_post(const struct http_url *url, const char *path, const char *token, const char *body, int64_t deadline_ms,
              struct reason *reason);
