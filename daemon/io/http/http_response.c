/*
 * What is sent: downloads, piece by piece, and other answers. See http_inner.h.
 */
#include "daemon/io/http/http_inner.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { PIECE_BYTES = 256 * 1024 }; /* so much of a download is copied at a time */

uint64_t http_now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (uint64_t)now.tv_sec * 1000 + (uint64_t)now.tv_nsec / 1000000;
}

struct download *http_download_make(struct http *http, const struct web_answer *answer, uint64_t peer)
{
	struct download *download = calloc(1, sizeof *download);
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
	download->http = http;
	download->peer = peer;
	download->slot = page;
	download->fence = answer->fence;
	download->offset = answer->offset;
	download->byte_count = answer->byte_count;
	download->since_ms = http_now_ms();
	return download;
}

void http_download_free(struct download *download)
{
	if (download->slot)
		(void)munmap((void *)(uintptr_t)download->slot, LAYOUT_PAGE_BYTES);
	close(download->fd);
	free(download);
}

/* Copies the next piece, and then looks whether it is still of the version that was announced. */
static ssize_t download_read(void *context, uint64_t position, char *buffer, size_t capacity)
{
	struct download *download = context;
	ssize_t count = pread(download->fd, buffer, capacity, (off_t)(download->offset + position));

	/* Pairs with the fence of slot_fence in versions.c: a reader that sees new bytes also sees the new number. */
	atomic_thread_fence(memory_order_acquire);
	if (download->slot && atomic_load_explicit(&download->slot->fence, memory_order_relaxed) != download->fence) {
		download->is_cut = true;
		return MHD_CONTENT_READER_END_WITH_ERROR;
	}
	if (count <= 0)
		return count < 0 && errno == EINTR ? 0 : MHD_CONTENT_READER_END_WITH_ERROR;
	download->sent_bytes += (uint64_t)count;
	return count;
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
		response = MHD_create_response_from_callback(answer->byte_count, PIECE_BYTES, download_read,
		                                             request->download, http_download_end);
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
	answer->body = NULL;
	request->download = NULL;
	for (uint32_t i = 0; i < answer->header_count; i++)
		if (MHD_add_response_header(response, answer->headers[i].name, answer->headers[i].value) != MHD_YES) {
			MHD_destroy_response(response);
			return NULL;
		}
	return response;
}
