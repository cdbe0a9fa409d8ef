/*
 * Completes urls that people give in part. See url.h.
 */
#include "client/connection/url.h"

#include "client/connection/own_daemon.h"
#include "proto/util/typed.h"

#include <ctype.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* "node7:7474", "[::1]:7474": a socket's path has slashes, or ends otherwise. */
static bool is_address(const char *text)
{
	const char *colon = strrchr(text, ':');
	const size_t digits = colon ? strspn(colon + 1, "0123456789") : 0;

	return colon && colon > text && !strchr(text, '/') && digits > 0 && digits <= 5 && !colon[1 + digits];
}

/* In place; the scheme is what decides over tokens and shared memory. */
static void scheme_lower(char *url)
{
	for (const char *end = strstr(url, "://"); end && url < end; url++)
		*url = (char)tolower((unsigned char)*url);
}

char *url_complete(const char *given, const char *authority)
{
	struct own_daemon own;
	const char *scheme;
	char *url = NULL, *copy, *text;

	given = daemon_url_named(given);
	if (!given)
		given = daemon_url_found(&own);
	if (!authority || !*authority)
		authority = secure_getenv("EMAD_TLS_CA");
	copy = strdup(given);
	if (!copy)
		return NULL;
	text = typed_unquote(copy);
	scheme_lower(text);
	if (strncmp(text, "unix://", strlen("unix://")) == 0)
		text += strlen("unix://");
	if (strstr(text, "://"))
		scheme = "";
	else if (!is_address(text))
		scheme = "ipc://";
	else
		scheme = authority && *authority ? "tls+tcp://" : "tcp://";
	if (asprintf(&url, "%s%s", scheme, text) < 0)
		url = NULL;
	free(copy);
	return url;
}
