/*
 * Inside http.c, which takes requests and hands them to the loop, and http_response.c, which makes what is sent.
 */
#pragma once

#include <microhttpd.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "daemon/io/common/work_queue.h"
#include "daemon/io/http/http.h"
#include "daemon/io/http/http_connection.h"
#include "proto/wire/layout.h"

enum { LISTENER_COUNT_MAX = 2 * ADDRESS_COUNT_MAX };

/* A download. The loop makes it, the library's thread sends it and puts it into the list of those that have ended. */
struct download {
	TAILQ_ENTRY(download) link; /* in `reading` or in `ended` */
	struct http *http;
	uint64_t peer;
	int fd;                        /* owned */
	const struct slot_header *slot; /* owned; the first page of the segment; NULL: fd is a file */
	uint64_t fence;
	uint64_t offset, byte_count;   /* in the descriptor */
	char *header;                  /* owned; is sent first */
	size_t header_bytes;
	uint64_t since_ms;
	uint64_t sent_bytes;
	bool is_cut;
	/* Of a file. While its next piece is read the connection is suspended, and the piece is the work queue's. */
	struct MHD_Connection *handle;
	struct work work;
	bool is_reading;
	uint64_t piece_position; /* in the body */
	ssize_t piece_bytes;     /* -1: the file cannot be read */
	uint8_t piece[];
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
	struct work_queue *files;                /* reads and closes the files of downloads */
	bool is_abandoned;                       /* its threads have not ended */
	pthread_mutex_t lock;
	/* Guarded by the lock. */
	bool stopping;
	struct requests asked; /* oldest first */
	TAILQ_HEAD(downloads, download) reading, ended;
};

/* ---- http_response.c --------------------------------------------------------------------------------------------- */

/* The monotonic clock. */
uint64_t http_now_ms(void);

/* Loop thread. Opens the slot for itself: it stays readable when the model is gone. NULL: no memory or descriptors. */
struct download *http_download_make(const struct http_request *request);

void http_download_free(struct download *download);

/* Loop thread. Ends the work queue, and lets the downloads that wait for it fail. `stopping` must be set. */
void http_downloads_stop(struct http *http);

/* libmicrohttpd calls this when it has sent a download, or cannot. */
void http_download_end(void *context);

/* Makes libmicrohttpd's response of a request's answer, and takes over its body and download. NULL: no memory. */
struct MHD_Response *http_response_make(struct http_request *request);
