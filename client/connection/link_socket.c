/*
 * Sends and receives on sockets of this host without NNG: an answer wakes the thread that waits for it, and not first one of
 * NNG's. See link_inner.h.
 */
#include "client/connection/link_inner.h"

#include <errno.h>
#include <poll.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "client/connection/answer_wait.h"
#include "client/connection/fork.h"

static int code_of(int error)
{
	switch (error) {
	case EAGAIN:
		return NNG_EAGAIN;
	case ENOENT:
	case ECONNREFUSED:
		return NNG_ECONNREFUSED;
	case EPIPE:
	case ECONNRESET:
	case EBADF: /* closed by others in this process, as are all descriptors by some */
	case ENOTSOCK:
		return NNG_ECONNRESET;
	case EACCES:
	case EPERM:
		return NNG_EPERM;
	case EMFILE:
	case ENFILE:
		return NNG_ENOFILES;
	case ENOMEM:
	case ENOBUFS:
		return NNG_ENOMEM;
	}
	return NNG_ESYSERR + error;
}

int socket_dial(const char *path, int *ret_fd)
{
	struct sockaddr_un address = {.sun_family = AF_UNIX};
	int fd, code;

	if (strlen(path) >= sizeof(address.sun_path))
		return NNG_EADDRINVAL;
	strcpy(address.sun_path, path);
	fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
	if (fd < 0)
		return code_of(errno);
	if (connect(fd, (const struct sockaddr *)&address, sizeof(address)) != 0) {
		code = code_of(errno);
		(void)close(fd);
		return code;
	}
	fork_exclude(fd);
	*ret_fd = fd;
	return 0;
}

/* Waits until the socket is ready, which it is after a hang-up, too. At the deadline it still waits a millisecond. */
static int socket_wait(int fd, short events, int64_t deadline_ms)
{
	struct pollfd awaited = {.fd = fd, .events = events};
	const int count = answer_wait_poll(&awaited, deadline_ms);

	if (count < 0)
		return code_of(errno);
	return count > 0 ? 0 : NNG_ETIMEDOUT;
}

int socket_send(int fd, const nng_iov *parts, unsigned count, int64_t deadline_ms, size_t *ret_count)
{
	struct iovec vector[SOCKET_PART_COUNT_MAX];
	const struct msghdr message = {.msg_iov = vector, .msg_iovlen = count};
	ssize_t sent;

	for (unsigned i = 0; i < count; i++)
		vector[i] = (struct iovec){parts[i].iov_buf, parts[i].iov_len};
	while ((sent = sendmsg(fd, &message, MSG_NOSIGNAL)) < 0) {
		int code = errno == EAGAIN ? socket_wait(fd, POLLOUT, deadline_ms) : errno == EINTR ? 0 : code_of(errno);

		if (code)
			return code;
	}
	*ret_count = (size_t)sent;
	return 0;
}

int socket_receive(int fd, uint8_t *bytes, size_t capacity, int64_t deadline_ms, size_t *ret_count)
{
	ssize_t received;

	do {
		int code = socket_wait(fd, POLLIN, deadline_ms);

		if (code)
			return code;
		received = recv(fd, bytes, capacity, 0);
	} while (received < 0 && (errno == EINTR || errno == EAGAIN));
	if (received < 0)
		return code_of(errno);
	*ret_count = (size_t)received;
	return received > 0 ? 0 : NNG_ECONNSHUT;
}
