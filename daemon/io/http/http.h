/*
 * HTTP, by libmicrohttpd. What is asked and answered is the core's (daemon/core/http/web.h).
 *
 *     a thread for each address                    loop thread
 *     reads a request, puts it into [asked]  -- wake -->  http_poll: answers it
 *     sends the answer                       <- resume --
 *     sends a download, piece by piece
 *     puts what has ended into [ended]       -- wake -->  http_poll: its lease ends
 *
 * So slow clients, hostile bytes and downloads of gibibytes never take the loop's time, and only the loop thread
 * touches the core's state. The pieces of a file are read by a work queue, so that a disk that hangs holds up only
 * those downloads.
 *
 * A download is copied twice, from the slot into a buffer and from there into the socket, though sendfile would save
 * the first copy. But sendfile sends the slot's pages themselves: they stay in the socket's queue, and on the same host
 * in the queue of the receiver, until it has read them, and nobody is told when that is. An update that takes the slot
 * in the meantime would change what is received, of a body that is complete by its length. So each piece is copied
 * first, and only sent if the slot's fence shows after that that no update has taken the slot.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/config/address.h"
#include "daemon/core/http/web.h"
#include "proto/wire/status.h"

enum { HTTP_NAME_BYTES_MAX = 112 }; /* a socket's path may be that long */

struct http;

struct http_options {
	uint32_t connection_count_max; /* for each address */
	uint32_t timeout_ms;
	const struct address *addresses;
	uint32_t address_count;
	const int *listeners; /* sockets that listen already; owned from here on, also on failure */
	uint32_t listener_count;
	struct counters *counters;
	void *context; /* for the functions below */
	void (*wake)(void *context); /* called on any thread, when http_poll must be called */
	/* The loop thread calls the others. */
	bool (*request)(void *context, const struct web_request *request, struct web_answer *ret_answer); /* web_handle */
	void (*judge)(void *context, const struct web_request *request); /* see http_judge */
	void (*gone)(void *context, uint64_t peer); /* a download has ended, or a request that waits */
	bool (*is_over)(void *context, uint64_t peer, uint64_t since_ms); /* web_is_over */
	/* Says that another program listens at an address, which is then left out; NULL: that is an error. */
	void (*taken)(void *context, const char *text);
};

/* Listens, and starts the threads. -errno with a sentence. */
int http_start(const struct http_options *options, struct http **ret_http, struct reason *reason);

/* Answers what was asked, and lets go of what has ended. */
void http_poll(struct http *http);

/* Sends the answer of a request that `request` has left open. False: it is a download that cannot be sent, and gets
 * code 503. */
bool http_reply(struct http *http, const struct web_request *request);

/* Calls `judge` for each request that waits, because what users may do has changed. */
void http_judge(struct http *http);

/* Closes connections whose time is over; to be called every few seconds. */
void http_sweep(struct http *http);

/*
 * The address of the n-th socket, "127.0.0.1:9464", with the port that it has in fact, and whether only this host can reach it. False:
 * there are no more.
 */
bool http_name(const struct http *http, uint32_t index, char ret_name[HTTP_NAME_BYTES_MAX], bool *ret_is_loopback);

/* Serves a connection as one that came to the first socket. Takes the descriptor. */
void http_connection_add(struct http *http, int fd);

/* Closes everything; only requests that wait are still reported as gone. NULL is allowed. */
void http_stop(struct http *http);
