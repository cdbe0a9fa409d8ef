/*
 * Inside http.c, which takes requests and hands them to the loop, and http_response.c, which makes what is sent.
 */
#pragma once

#include <microhttpd.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "daemon/io/http/http.h"
#include "daemon/io/http/http_connection.h"
#include "proto/wire/layout.h"

enum { LISTENER_COUNT_MAX = 2 * ADDRESS_COUNT_MAX };

/* A download. The loop makes it, the library's thread sends it and puts it into the list of those that have ended. */
struct download {
	TAILQ_ENTRY(download) link;
	struct http *http;
	uint64_t peer;
	int fd;                        /* owned */
	const struct slot_header *slot; /* owned; the first page of the segment; NULL: fd is a file */
	uint64_t fence;
	uint64_t offset, byte_count;
	uint64_t since_ms;
	uint64_t sent_bytes;
	bool is_cut;
};

/* A request, until its answer is sent. */
struct http_request {
	TAILQ_ENTRY(http_request) link;
	struct http *http;
	struct MHD_Connection *handle;
	struct http_connection *connection;
	struct web_request web;
	char *password; /* owned; the library's */
	bool is_answered;
	struct web_answer answer;
	struct download *download; /* owned until it is sent */
};

struct listener {
	struct http *http;
	struct http_connections connections; /* guarded by the lock */
	struct MHD_Daemon *daemon;
	bool is_loopback;
	char name[HTTP_NAME_BYTES_MAX];
};

struct http {
	struct http_options options;
	uint32_t listener_count;
	struct listener listeners[LISTENER_COUNT_MAX];
	uint64_t peer_next;
	TAILQ_HEAD(requests, http_request) open; /* the loop's: those that the core has, for http_stop to answer */
	pthread_mutex_t lock;
	/* Guarded by the lock. */
	bool stopping;
	struct requests asked; /* oldest first */
	TAILQ_HEAD(downloads, download) ended;
};

/* ---- http_response.c --------------------------------------------------------------------------------------------- */

/* The monotonic clock. */
uint64_t http_now_ms(void);

/* Loop thread. Opens the slot for itself: it stays readable when the model is gone. NULL: no memory or descriptors. */
struct download *http_download_make(struct http *http, const struct web_answer *answer, uint64_t peer);

void http_download_free(struct download *download);

/* libmicrohttpd calls this when it has sent a download, or cannot. */
void http_download_end(void *context);

/* Makes libmicrohttpd's response of a request's answer, and takes over its body and download. NULL: no memory. */
struct MHD_Response *http_response_make(struct http_request *request);
