/*
 * What is sent: downloads, piece by piece, and other answers. See http_inner.h.
 */
#include "daemon/io/http/http_inner.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum {
	PIECE_BYTES = 256 * 1024,       /* so much of a download is copied at a time */
	FILE_PIECE_BYTES = 1024 * 1024, /* and so much of a file is read */
	STOP_MS = 100,                  /* for reads that are under way when the daemon ends */
};

uint64_t http_now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

struct download *http_download_make(const struct http_request *request)
{
	const struct web_answer *answer = &request->answer;
	struct download *download = calloc(1, sizeof *download + (answer->is_file ? FILE_PIECE_BYTES : 0));
	void *page = NULL;

	if (!download)
		return NULL;
	download->fd = fcntl(answer->fd, F_DUPFD_CLOEXEC, 0);
	if (download->fd >= 0 && !answer->is_file)
		page = mmap(NULL, LAYOUT_PAGE_BYTES, PROT_READ, MAP_SHARED, download->fd, 0);
	if (download->fd < 0 || page == MAP_FAILED) {
		if (download->fd >= 0)
			close(download->fd);
		free(download);
		return NULL;
	}
	download->http = request->http;
	download->handle = request->handle;
	download->peer = request->web.peer;
	download->slot = page;
	download->fence = answer->fence;
	download->offset = answer->offset;
	download->byte_count = answer->byte_count - answer->body_bytes;
	download->since_ms = http_now_ms();
	return download;
}

static void download_close(void *context, struct work *work)
{
	struct download *download = WORK_OWNER(work, struct download);

	(void)context;
	if (download->slot)
		(void)munmap((void *)(uintptr_t)download->slot, LAYOUT_PAGE_BYTES);
	close(download->fd);
	free(download->header);
	free(download);
}

void http_download_free(struct download *download)
{
	const struct http *http = download->http;

	if (download->is_reading && http->is_abandoned)
		return;
	/* Closing a file may wait for its file system too. */
	download->work = (struct work){.run = download_close, .drop = download_close};
	if (!download->slot && http->files)
		work_queue_submit(http->files, &download->work);
	else
		download_close(NULL, &download->work);
}

static void piece_read(void *context, struct work *work)
{
	struct download *download = WORK_OWNER(work, struct download);
	const uint64_t left = download->byte_count - download->piece_position;
	const ssize_t count = pread(download->fd, download->piece, left < FILE_PIECE_BYTES ? left : FILE_PIECE_BYTES,
				    (off_t)(download->offset + download->piece_position));

	(void)context;
	download->piece_bytes = count > 0 ? count : -1;
}

static void piece_done(void *context, struct work *work)
{
	struct download *download = WORK_OWNER(work, struct download);
	struct http *http = context;

	pthread_mutex_lock(&http->lock);
	TAILQ_REMOVE(&http->reading, download, link);
	download->is_reading = false;
	MHD_resume_connection(download->handle);
	pthread_mutex_unlock(&http->lock);
}

/* Copies from the piece that has been read, or suspends the connection until the next one is there. */
static ssize_t file_read(void *context, uint64_t position, char *buffer, size_t capacity)
{
	struct download *download = context;
	struct http *http = download->http;
	const uint64_t at = position - download->piece_position;
	ssize_t count = 0;

	pthread_mutex_lock(&http->lock);
	if (http->stopping || (!download->is_reading && download->piece_bytes < 0)) {
		count = MHD_CONTENT_READER_END_WITH_ERROR;
	} else if (download->is_reading) {
		count = 0;
	} else if (at < (uint64_t)download->piece_bytes) {
		count = download->piece_bytes - (ssize_t)at;
		count = (size_t)count < capacity ? count : (ssize_t)capacity;
	} else {
		download->is_reading = true;
		download->piece_position = position;
		download->work = (struct work){.run = piece_read, .done = piece_done};
		TAILQ_INSERT_TAIL(&http->reading, download, link);
		MHD_suspend_connection(download->handle);
		work_queue_submit(http->files, &download->work);
	}
	pthread_mutex_unlock(&http->lock);
	if (count > 0) {
		memcpy(buffer, download->piece + at, (size_t)count);
		download->sent_bytes += (uint64_t)count;
	}
	return count;
}

void http_downloads_stop(struct http *http)
{
	struct download *download;

	http->is_abandoned = !work_queue_stop(http->files, STOP_MS);
	http->files = NULL;
	pthread_mutex_lock(&http->lock);
	while ((download = TAILQ_FIRST(&http->reading))) {
		TAILQ_REMOVE(&http->reading, download, link);
		MHD_resume_connection(download->handle);
	}
	pthread_mutex_unlock(&http->lock);
}

/* Copies the next piece of a slot, and then looks whether it is still of the version that was announced. */
static ssize_t slot_read(void *context, uint64_t position, char *buffer, size_t capacity)
{
	struct download *download = context;
	ssize_t count = pread(download->fd, buffer, capacity, (off_t)(download->offset + position));

	/* Pairs with the fence of slot_fence in versions.c: a reader that sees new bytes also sees the new number. */
	atomic_thread_fence(memory_order_acquire);
	if (atomic_load_explicit(&download->slot->fence, memory_order_relaxed) != download->fence) {
		download->is_cut = true;
		return MHD_CONTENT_READER_END_WITH_ERROR;
	}
	if (count <= 0)
		return count < 0 && errno == EINTR ? 0 : MHD_CONTENT_READER_END_WITH_ERROR;
	download->sent_bytes += (uint64_t)count;
	return count;
}

static ssize_t download_read(void *context, uint64_t position, char *buffer, size_t capacity)
{
	struct download *download = context;
	size_t count;

	if (position >= download->header_bytes)
		return (download->slot ? slot_read : file_read)(download, position - download->header_bytes, buffer, capacity);
	count = download->header_bytes - position < capacity ? download->header_bytes - position : capacity;
	memcpy(buffer, download->header + position, count);
	download->sent_bytes += count;
	return (ssize_t)count;
}

void http_download_end(void *context)
{
	struct download *download = context;
	struct http *http = download->http;

	pthread_mutex_lock(&http->lock);
	TAILQ_INSERT_TAIL(&http->ended, download, link);
	pthread_mutex_unlock(&http->lock);
	http->options.wake(http->options.context);
}

/* The answer to HEAD says the length, and nothing is read. */
static ssize_t nothing_read(void *context, uint64_t position, char *buffer, size_t capacity)
{
	(void)context;
	(void)position;
	(void)buffer;
	(void)capacity;
	return MHD_CONTENT_READER_END_WITH_ERROR;
}

/* The answer that needs no memory for its text. */
static struct MHD_Response *unavailable_make(void)
{
	static char text[] = "{\"error\":\"busy\",\"message\":\"the daemon has no memory or descriptors left for this, or is "
	                     "stopping: try again\"}";
	struct MHD_Response *response = MHD_create_response_from_buffer(sizeof text - 1, text, MHD_RESPMEM_PERSISTENT);

	if (response && MHD_add_response_header(response, MHD_HTTP_HEADER_CONTENT_TYPE, "application/json") != MHD_YES) {
		MHD_destroy_response(response);
		return NULL;
	}
	return response;
}

struct MHD_Response *http_response_make(struct http_request *request)
{
	struct web_answer *answer = &request->answer;
	struct MHD_Response *response;

	if (answer->is_download && request->download)
		response = MHD_create_response_from_callback(answer->byte_count, PIECE_BYTES, download_read, request->download,
							     http_download_end);
	else if (answer->is_download)
		response = MHD_create_response_from_callback(answer->byte_count, 1, nothing_read, NULL, NULL);
	else if (answer->body || answer->code != MHD_HTTP_SERVICE_UNAVAILABLE)
		response = MHD_create_response_from_buffer(answer->body_bytes, answer->body, answer->body ?
		                                           MHD_RESPMEM_MUST_FREE : MHD_RESPMEM_PERSISTENT);
	else
		response = unavailable_make();
	if (!response)
		return NULL;
	if (!answer->is_download && !answer->body && answer->code == MHD_HTTP_SERVICE_UNAVAILABLE)
		answer->header_count = 0; /* unavailable_make has set its header */
	/* The response owns both from here on. */
	if (request->download) {
		request->download->header = answer->body;
		request->download->header_bytes = answer->body_bytes;
	}
	answer->body = NULL;
	request->download = NULL;
	for (uint32_t i = 0; i < answer->header_count; i++)
		if (MHD_add_response_header(response, answer->headers[i].name, answer->headers[i].value) != MHD_YES) {
			MHD_destroy_response(response);
			return NULL;
		}
	return response;
}
