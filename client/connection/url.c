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

/* "node7:7475", "[::1]:7475": a socket's path has slashes, or ends otherwise. */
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

const char *url_directory(const char *url)
{
	return strncmp(url, "dir://", strlen("dir://")) == 0 ? url + strlen("dir://") : NULL;
}

bool url_node(const char *url, uint32_t *ret_node)
{
	char digits[8], more;

	if (sscanf(url, "node://%7[0-9]%c", digits, &more) != 1)
		return false;
	*ret_node = (uint32_t)strtoul(digits, NULL, 10);
	return true;
}

/* Whether a url can end after so many bytes: with a port, or with the name that every daemon's socket has. */
static bool is_complete(const char *url, size_t bytes)
{
	char text[256];

	if (bytes >= strlen(".sock") && memcmp(url + bytes - strlen(".sock"), ".sock", strlen(".sock")) == 0)
		return true;
	snprintf(text, sizeof(text), "%.*s", (int)bytes, url);
	return is_address(text) || strcasestr(text, "tcp://");
}

size_t url_first_bytes(const char *urls)
{
	for (const char *comma = strchr(urls, ','); comma; comma = strchr(comma + 1, ',')) {
		const bool has_scheme = strncmp(comma + 1 + strcspn(comma + 1, ":/,"), "://", strlen("://")) == 0;

		if (has_scheme || is_complete(urls, (size_t)(comma - urls)))
			return (size_t)(comma - urls);
	}
	return strlen(urls);
}
