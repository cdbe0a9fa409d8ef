/*
 * The network: at which addresses the daemon listens besides its sockets, and what a remote peer is let into.
 *
 * A peer over tcp has no user. Its token says what it is let into; without a token `anonymous` does. Pure.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/wire/message.h"
#include "proto/wire/status.h"

enum { NETWORK_URL_COUNT_MAX = 7 };

/* Urls divided by one blank each: "tcp://HOST:PORT" or "tls+tcp://HOST:PORT". STATUS_EARGUMENT with what is wrong. */
int network_urls_check(const char *urls, struct reason *reason);

/* Copies the url at index; false: there is none. */
bool network_url(const char *urls, uint32_t index, char *url, size_t url_capacity);

/* Whether only processes of this host can reach the url. */
bool network_url_is_local(const char *url);

/* Whether it is a tls+tcp:// url. */
bool network_url_is_secret(const char *url);

/* The classes that a peer is not let into if `granted` is the highest that it is let into. */
uint32_t network_refused(enum access granted);
