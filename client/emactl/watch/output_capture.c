/*
 * Reads a command's output from a pipe, in a thread. See output_capture.h.
 */
#include "client/emactl/watch/output_capture.h"

#include "client/emactl/watch/printed_text.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <unistd.h>

enum { TAIL_BYTES = 4 * 1024 * 1024, READ_BYTES = 65536 };

struct output_capture {
	pthread_t thread;
	int target, pipe[2];
	int end; /* readable when the command has exited */
	size_t bytes;
	char *text; /* owned; room for 2 * TAIL_BYTES and a NUL */
};

static void forward(int target, const char *text, size_t bytes)
{
	for (size_t done = 0; done < bytes;) {
		const ssize_t count = write(target, text + done, bytes - done);

		if (count < 0 && errno != EINTR)
			return;
		done += count > 0 ? (size_t)count : 0;
	}
}

static void *run(void *context)
{
	struct output_capture *capture = context;
	struct pollfd waits[] = {{.fd = capture->pipe[0], .events = POLLIN}, {.fd = capture->end, .events = POLLIN}};

	for (;;) {
		ssize_t count;

		if (capture->bytes + READ_BYTES > 2 * TAIL_BYTES) {
			memmove(capture->text, capture->text + capture->bytes - TAIL_BYTES, TAIL_BYTES);
			capture->bytes = TAIL_BYTES;
		}
		count = read(capture->pipe[0], capture->text + capture->bytes, READ_BYTES);
		if (count > 0) {
			forward(capture->target, capture->text + capture->bytes, (size_t)count);
			capture->bytes += (size_t)count;
		} else if (count == 0 || (errno != EAGAIN && errno != EINTR) || waits[1].revents) {
			return NULL;
		} else {
			poll(waits, 2, -1);
		}
	}
}

static void capture_free(struct output_capture *capture)
{
	const int fds[] = {capture->pipe[0], capture->pipe[1], capture->end};

	for (int i = 0; i < 3; i++)
		if (fds[i] >= 0)
			close(fds[i]);
	free(capture->text);
	free(capture);
}

int output_capture_begin(int target, struct output_capture **ret_capture, int *ret_input)
{
	struct output_capture *capture = malloc(sizeof(*capture));
	sigset_t all, before;
	int error = 0;

	if (!capture)
		return -ENOMEM;
	*capture = (struct output_capture){
		.target = target, .pipe = {-1, -1}, .end = eventfd(0, EFD_CLOEXEC), .text = malloc(2 * TAIL_BYTES + 1),
	};
	if (!capture->text || capture->end < 0 || pipe2(capture->pipe, O_CLOEXEC) < 0 || fcntl(capture->pipe[0], F_SETFL, O_NONBLOCK) < 0)
		error = -errno;
	/* The thread gets no signals: they are for the thread that waits for the command. */
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	if (!error)
		error = -pthread_create(&capture->thread, NULL, run, capture);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	if (error) {
		capture_free(capture);
		return error;
	}
	*ret_capture = capture;
	*ret_input = capture->pipe[1];
	return 0;
}

char *output_capture_end(struct output_capture *capture)
{
	char *text;

	if (!capture)
		return NULL;
	eventfd_write(capture->end, 1);
	pthread_join(capture->thread, NULL);
	text = capture->text;
	printed_text_clean(text, capture->bytes);
	capture->text = NULL;
	capture_free(capture);
	return text;
}
