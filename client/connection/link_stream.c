/*
 * Sends and receives bytes within a deadline. See link_inner.h.
 */
#include "client/connection/link_inner.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "client/connection/answer_wait.h"
#include "client/connection/fork.h"
#include "client/connection/wait.h"

static void on_done(void *done)
{
	(void)sem_post(done);
}

int stream_prepare(struct connection *connection)
{
	(void)sem_init(&connection->done, 0, 0);
	return nng_aio_alloc(&connection->aio, on_done, &connection->done);
}

/* Waits for the operation that has begun. Returns NNG's code. */
static int stream_wait(struct connection *connection)
{
	struct timespec tick;
	bool is_done;

	/* The wheel's glibc cannot wait by the monotonic clock. A change of the date only moves the tick. */
	clock_gettime(CLOCK_REALTIME, &tick);
	tick.tv_nsec += ANSWER_TICK_MS * 1000000L;
	tick.tv_sec += tick.tv_nsec / 1000000000;
	tick.tv_nsec %= 1000000000;
	/* If the alarm has closed the stream, that ended only what NNG had begun before. A later operation would wait for ever. */
	if (atomic_load(&connection->is_late))
		nng_stream_close(connection->stream);
	/* One tick starts the watch for signals. They end the wait only with this request, which NNG cannot break off. */
	is_done = sem_timedwait(&connection->done, &tick) == 0;
	if (!is_done)
		(void)answer_wait_tick();
	nng_aio_wait(connection->aio);
	if (!is_done)
		(void)sem_trywait(&connection->done);
	return nng_aio_result(connection->aio);
}

/* Milliseconds until the deadline, but at least 1, because 0 means "do not wait" to NNG. */
static int deadline_left_ms(int64_t deadline_ms)
{
	int left_ms = wait_left_ms(deadline_ms);

	return left_ms > 0 ? left_ms : 1;
}

static void deadline_set(struct connection *connection, int64_t deadline_ms)
{
	if (!connection->is_secret)
		nng_aio_set_timeout(connection->aio, deadline_left_ms(deadline_ms));
}

/* NNG's thread calls this when the time is over, and with a code when the alarm is taken back. */
static void alarm_ended(void *argument)
{
	struct connection *connection = argument;

	if (nng_aio_result(connection->alarm) != 0)
		return;
	atomic_store(&connection->is_late, true);
	nng_stream_close(connection->stream);
}

/*
 * Over TLS an operation's own deadline does not hold: NNG 1.5 ignores it while the other side has not done its part of the
 * handshake, and when the connection has broken before. So an alarm closes the stream, which ends everything. Returns NNG's code.
 */
int stream_begin(struct connection *connection, int64_t deadline_ms)
{
	int code = connection->is_secret ? nng_aio_alloc(&connection->alarm, alarm_ended, connection) : 0;

	if (code == 0 && connection->alarm)
		nng_sleep_aio(deadline_left_ms(deadline_ms), connection->alarm);
	return code;
}

/* Takes the alarm back. Returns the code of what was under way, or NNG_ETIMEDOUT if the alarm ended it. */
int stream_end(struct connection *connection, int code)
{
	nng_aio_free(connection->alarm); /* waits for alarm_ended */
	connection->alarm = NULL;
	if (!atomic_load(&connection->is_late))
		return code;
	connection->has_ended = true;
	return code ? NNG_ETIMEDOUT : 0;
}

/* Whether the connection has broken: to receive over TLS would then wait for ever. */
static bool is_broken(const struct connection *connection)
{
	nng_sockaddr address;

	return connection->is_secret && nng_stream_get_addr(connection->stream, NNG_OPT_REMADDR, &address) != 0;
}

/* Sends some of the bytes. Returns NNG's code. */
static int send_some(struct connection *connection, const nng_iov *parts, unsigned count, int64_t deadline_ms,
                     size_t *ret_count)
{
	int code;

	if (connection->fd >= 0)
		return socket_send(connection->fd, parts, count, deadline_ms, ret_count);
	deadline_set(connection, deadline_ms);
	code = nng_aio_set_iov(connection->aio, count, parts);
	if (code)
		return code;
	nng_stream_send(connection->stream, connection->aio);
	code = stream_wait(connection);
	*ret_count = nng_aio_count(connection->aio);
	return code;
}

/* Sends all parts, and changes them on the way. Returns NNG's code. */
int stream_send(struct connection *connection, nng_iov *parts, unsigned count, int64_t deadline_ms)
{
	while (count > 0) {
		size_t sent;
		int code = send_some(connection, parts, count, deadline_ms, &sent);

		if (code)
			return code;
		while (count > 0 && sent >= parts->iov_len) {
			sent -= parts->iov_len;
			parts++;
			count--;
		}
		if (count > 0) {
			parts->iov_buf = (uint8_t *)parts->iov_buf + sent;
			parts->iov_len -= sent;
		}
	}
	return 0;
}

/* Receives some bytes. Returns NNG's code. */
static int receive_some(struct connection *connection, nng_iov part, int64_t deadline_ms, size_t *ret_count)
{
	int code;

	if (connection->fd >= 0)
		return socket_receive(connection->fd, part.iov_buf, part.iov_len, deadline_ms, ret_count);
	if (is_broken(connection))
		return NNG_ECLOSED;
	deadline_set(connection, deadline_ms);
	code = nng_aio_set_iov(connection->aio, 1, &part);
	if (code)
		return code;
	nng_stream_recv(connection->stream, connection->aio);
	code = stream_wait(connection);
	*ret_count = nng_aio_count(connection->aio);
	return code;
}

/* Receives at least `least` bytes, and up to the capacity what comes with them. Returns NNG's code. */
int stream_receive_some(struct connection *connection, uint8_t *bytes, size_t least, size_t capacity,
                        int64_t deadline_ms, size_t *ret_count)
{
	size_t count = 0;

	while (count < least) {
		size_t received;
		int code = receive_some(connection, (nng_iov){bytes + count, capacity - count}, deadline_ms, &received);

		/* NNG first reports the end of the stream, and gives out the bytes before it when it is asked again. */
		if (code == NNG_ECONNSHUT && !connection->is_secret && !connection->has_ended) {
			connection->has_ended = true;
			continue;
		}
		if (code)
			return code;
		count += received;
	}
	*ret_count = count;
	return 0;
}

/* Receives exactly that many bytes. Returns NNG's code. */
int stream_receive(struct connection *connection, uint8_t *bytes, size_t count, int64_t deadline_ms)
{
	size_t received;

	return stream_receive_some(connection, bytes, count, count, deadline_ms, &received);
}

int stream_handshake(struct connection *connection, int64_t deadline_ms)
{
	uint8_t own[SP_HANDSHAKE_BYTES], expected[SP_HANDSHAKE_BYTES], received[SP_HANDSHAKE_BYTES];
	nng_iov part = {own, sizeof(own)};
	int code;

	sp_handshake(SP_ROLE_REQ, own);
	sp_handshake(SP_ROLE_REP, expected);
	code = stream_send(connection, &part, 1, deadline_ms);
	if (code == 0)
		code = stream_receive(connection, received, sizeof(received), deadline_ms);
	if (code == 0 && memcmp(received, expected, sizeof(expected)) != 0)
		code = NNG_EPROTO;
	return code;
}

void stream_close(struct connection *connection)
{
	if (!connection)
		return;
	if (connection->fd >= 0) {
		fork_forget(connection->fd);
		(void)close(connection->fd);
	}
	fork_forget(connection->stream_fd);
	if (connection->stream)
		nng_stream_close(connection->stream);
	nng_aio_free(connection->aio);
	nng_stream_free(connection->stream);
	free(connection);
}
