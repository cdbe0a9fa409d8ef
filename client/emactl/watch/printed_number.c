/*
 * Reads what the command prints from a pipe, in a thread. See printed_number.h.
 */
#include "client/emactl/watch/printed_number.h"

#include "proto/util/number.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/eventfd.h>
#include <unistd.h>

enum { TAIL_BYTES = 4096 };

struct printed_number {
	pthread_t thread;
	int target, input, output;
	int end; /* readable when the command has ended */
	size_t bytes;
	char tail[2 * TAIL_BYTES + 1];
};

static void take(struct printed_number *number, const char *text, size_t bytes)
{
	for (size_t done = 0; done < bytes;) {
		const ssize_t count = write(number->target, text + done, bytes - done);

		if (count < 0 && errno != EINTR)
			break;
		done += count > 0 ? (size_t)count : 0;
	}
	if (number->bytes + bytes > 2 * TAIL_BYTES) {
		memmove(number->tail, number->tail + number->bytes - TAIL_BYTES, TAIL_BYTES);
		number->bytes = TAIL_BYTES;
	}
	memcpy(number->tail + number->bytes, text, bytes);
	number->bytes += bytes;
}

static void *run(void *context)
{
	struct printed_number *number = context;
	struct pollfd waits[] = {{.fd = number->input, .events = POLLIN}, {.fd = number->end, .events = POLLIN}};
	char text[TAIL_BYTES];
	ssize_t count;

	for (;;) {
		count = read(number->input, text, sizeof(text));
		if (count > 0)
			take(number, text, (size_t)count);
		else if (count == 0 || (errno != EAGAIN && errno != EINTR) || waits[1].revents)
			return NULL;
		else
			poll(waits, 2, -1);
	}
}

static void number_free(struct printed_number *number)
{
	const int fds[] = {number->input, number->output, number->end};

	for (int i = 0; i < 3; i++)
		if (fds[i] >= 0)
			close(fds[i]);
	free(number);
}

int printed_number_begin(int target, struct printed_number **ret_number, int *ret_output)
{
	struct printed_number *number = calloc(1, sizeof(*number));
	int fds[2] = {-1, -1}, error;
	sigset_t all, before;

	if (!number)
		return -ENOMEM;
	number->target = target;
	number->end = eventfd(0, EFD_CLOEXEC);
	error = number->end < 0 || pipe2(fds, O_CLOEXEC) < 0 ? -errno : 0;
	number->input = fds[0];
	number->output = fds[1];
	if (!error && fcntl(number->input, F_SETFL, O_NONBLOCK) < 0)
		error = -errno;
	/* The thread gets no signals: they are for the thread that waits for the command. */
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	if (!error)
		error = -pthread_create(&number->thread, NULL, run, number);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	if (error) {
		number_free(number);
		return error;
	}
	*ret_number = number;
	*ret_output = number->output;
	return 0;
}

/* Whether a number may begin here. One that is part of a word, as in "top1", does not count. */
static bool is_begin(const char *text, const char *at)
{
	if (at > text && (isalnum((unsigned char)at[-1]) || at[-1] == '.' || at[-1] == '_'))
		return false;
	if (strncasecmp(at, "nan", 3) == 0)
		return !isalnum((unsigned char)at[3]);
	at += *at == '-' || *at == '+';
	at += *at == '.';
	return number_is_digit(*at);
}

static bool last_find(const char *text, double *ret_value)
{
	bool found = false;
	char *end;

	for (const char *at = text; *at; at = end) {
		end = (char *)at + 1;
		if (!is_begin(text, at))
			continue;
		*ret_value = strtod(at, &end);
		found = true;
	}
	return found;
}

bool printed_number_end(struct printed_number *number, double *ret_value)
{
	const uint64_t one = 1;
	bool found;

	if (!number)
		return false;
	if (write(number->end, &one, sizeof(one)) == sizeof(one))
		pthread_join(number->thread, NULL);
	/* A NUL would hide the text after it. */
	for (size_t i = 0; i < number->bytes; i++)
		number->tail[i] = number->tail[i] ? number->tail[i] : ' ';
	number->tail[number->bytes] = '\0';
	found = last_find(number->tail, ret_value);
	number_free(number);
	return found;
}
