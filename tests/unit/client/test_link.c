/*
 * The link where names are looked up slowly (NNG calls the getaddrinfo below, which takes its time), and where
 * answers come in pieces, or are no answers.
 */
#include "client/connection/link.h"

#include "client/connection/link_inner.h"
#include "client/connection/wait.h"
#include "proto/wire/sp.h"
#include "tests/run_suite.h"

#include <check.h>
#include <dlfcn.h>
#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

enum { WAIT_MAX_MS = 240000 }; /* how long to wait for what must come */

static _Atomic unsigned lookups;

/* Takes up to 1.5 ms, so that the deadlines below, of 1 ms, pass before, during and after a look-up. */
int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **results)
{
	int (*real)(const char *, const char *, const struct addrinfo *, struct addrinfo **);
	struct timespec pause = {.tv_nsec = atomic_fetch_add(&lookups, 1) % 16 * 100000L};

	*(void **)&real = dlsym(RTLD_NEXT, "getaddrinfo");
	nanosleep(&pause, NULL);
	return real(host, service, hints, results);
}

/* Opens a port that accepts connections, and where nobody answers. */
static int listen_somewhere(char *url, size_t capacity)
{
	struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
	socklen_t bytes = sizeof(address);
	int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

	ck_assert_int_eq(bind(fd, (struct sockaddr *)&address, bytes), 0);
	ck_assert_int_eq(listen(fd, 4096), 0);
	ck_assert_int_eq(getsockname(fd, (struct sockaddr *)&address, &bytes), 0);
	snprintf(url, capacity, "tcp://127.0.0.1:%d", ntohs(address.sin_port));
	return fd;
}

/* What a deadline has left behind is still under way in NNG when the next attempt begins. */
START_TEST(goes_on_after_deadlines_that_pass_while_a_name_is_looked_up)
{
	enum { ATTEMPT_COUNT = 1500 };
	char url[64];
	int fd = listen_somewhere(url, sizeof(url));
	const struct link_options options = {.url = url};
	struct reason reason = {.text = ""};
	unsigned late = 0, before;
	int patience_ms = 1000;
	struct link *link;

	ck_assert_int_eq(link_open(&options, &link, &reason), 0);
	for (int i = 0; i < ATTEMPT_COUNT; i++) {
		int code = link_wait(link, wait_now_ms() + 1, &reason);

		ck_assert_msg(code == STATUS_ETIMEOUT || code == STATUS_EAWAY, "%d: %s", code, reason.text);
		late += code == STATUS_ETIMEOUT;
	}
	/* After all these deadlines the link still looks a name up and connects, but nobody answers. */
	before = atomic_load(&lookups);
	/* On a busy machine the connection may take longer. */
	do
		ck_assert_int_eq(link_wait(link, wait_now_ms() + patience_ms, &reason), STATUS_ETIMEOUT);
	while (!strstr(reason.text, "accepts connections") && (patience_ms *= 10) < WAIT_MAX_MS);
	ck_assert_msg(strstr(reason.text, "accepts connections but did not answer in time"), "%s", reason.text);
	ck_assert_uint_gt(atomic_load(&lookups), before);
	ck_assert_uint_gt(late, ATTEMPT_COUNT / 2);
	link_close(link);
	close(fd);
}
END_TEST

/* ---- answers ---------------------------------------------------------------------------------------------------- */

enum { HEAD_BYTES = 4 + 5, BODY_BYTES = 20000, WHOLE_BYTES = HEAD_BYTES + BODY_BYTES };

/* A peer that answers each connection's first request, and hangs up. */
struct peer {
	int fd;
	size_t piece_bytes;   /* how many bytes the peer sends at a time */
	size_t message_bytes; /* how many bytes of the whole message it sends */
	size_t claimed_bytes; /* how many bytes it announces */
	bool is_other;        /* the answer is to another request */
	unsigned broken;      /* how many connections end in the middle, before one that does not */
	uint8_t whole[WHOLE_BYTES + 1];
};

static void peer_send(int fd, const uint8_t *bytes, size_t count, size_t piece_bytes)
{
	for (size_t at = 0; at < count; at += piece_bytes) {
		size_t piece = count - at < piece_bytes ? count - at : piece_bytes;

		if (send(fd, bytes + at, piece, MSG_NOSIGNAL) != (ssize_t)piece)
			return; /* the link has hung up */
	}
}

static void peer_answer(const struct peer *peer, int fd, bool breaks)
{
	static const uint8_t request_bytes = SP_HANDSHAKE_BYTES + 8 + SP_ID_BYTES + 3;
	uint8_t handshake[SP_HANDSHAKE_BYTES], request[64], answer[SP_PREFIX_BYTES_MAX + WHOLE_BYTES + 1];
	size_t prefix_bytes, count;

	sp_handshake(SP_ROLE_REP, handshake);
	peer_send(fd, handshake, sizeof(handshake), sizeof(handshake));
	ck_assert_int_eq(recv(fd, request, request_bytes, MSG_WAITALL), request_bytes);
	request[SP_HANDSHAKE_BYTES + 8 + SP_ID_BYTES - 1] ^= peer->is_other;
	prefix_bytes = sp_prefix(SP_WIRE_TCP, request + SP_HANDSHAKE_BYTES + 8, SP_ID_BYTES, peer->claimed_bytes, answer);
	memcpy(answer + prefix_bytes, peer->whole, peer->message_bytes);
	count = prefix_bytes + peer->message_bytes;
	peer_send(fd, answer, breaks ? count - 1 : count, peer->piece_bytes);
}

static void *peer_run(void *argument)
{
	struct peer *peer = argument;
	bool breaks;

	do {
		int one = 1, fd = accept(peer->fd, NULL, NULL);

		ck_assert_int_ge(fd, 0);
		setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof(one));
		breaks = peer->broken > 0;
		peer->broken -= breaks;
		peer_answer(peer, fd, breaks);
		shutdown(fd, SHUT_WR);
		/* Waits until the link hangs up, too: it would lose what it has not read. */
		while (!breaks && recv(fd, &one, sizeof(one), 0) > 0)
			continue;
		close(fd);
	} while (breaks);
	return NULL;
}

/* Makes a call that has place_bytes of room for the answer's body. Checks the answer, and returns the code. */
static int call_peer(struct peer *peer, size_t place_bytes)
{
	static const uint8_t head[] = {0, 0, 0};
	uint8_t place[WHOLE_BYTES] = {0};
	const struct link_request request = {.head = head, .head_bytes = sizeof(head), .place = place,
	                                     .place_bytes = place_bytes};
	struct link_answer answer = {.bytes = NULL};
	struct reason reason = {.text = ""};
	pthread_t thread;
	struct link *link;
	char url[64];
	int code;

	peer->fd = listen_somewhere(url, sizeof(url));
	for (size_t i = 0; i < sizeof(peer->whole); i++)
		peer->whole[i] = (uint8_t)(i < 4 ? (i == 3 ? HEAD_BYTES - 4 : 0) : i * 31 % 251);
	ck_assert_int_eq(pthread_create(&thread, NULL, peer_run, peer), 0);
	ck_assert_int_eq(link_open(&(struct link_options){.url = url}, &link, &reason), 0);
	code = link_call(link, &request, wait_now_ms() + WAIT_MAX_MS, &answer, &reason);
	link_close(link);
	pthread_join(thread, NULL);
	close(peer->fd);
	if (code)
		return code;
	ck_assert_int_eq(answer.is_placed, place_bytes == BODY_BYTES);
	ck_assert_uint_eq(answer.count, answer.is_placed ? HEAD_BYTES : WHOLE_BYTES);
	ck_assert_mem_eq(answer.bytes, peer->whole, answer.count);
	if (answer.is_placed)
		ck_assert_mem_eq(place, peer->whole + HEAD_BYTES, BODY_BYTES);
	free(answer.bytes);
	return 0;
}

START_TEST(puts_a_body_in_its_place_however_it_comes)
{
	const size_t pieces[] = {WHOLE_BYTES * 2, 1, 7, 11, 12, 13, 16, 17, 20, 21, 22, 4095, 4096, 4097};

	for (size_t i = 0; i < sizeof(pieces) / sizeof(*pieces); i++) {
		struct peer peer = {.piece_bytes = pieces[i], .message_bytes = WHOLE_BYTES, .claimed_bytes = WHOLE_BYTES};

		ck_assert_int_eq(call_peer(&peer, BODY_BYTES), 0);
		ck_assert_int_eq(call_peer(&peer, BODY_BYTES - 1), 0);
		ck_assert_int_eq(call_peer(&peer, BODY_BYTES + 1), 0);
	}
}
END_TEST

START_TEST(asks_again_where_an_answer_ends_in_the_middle)
{
	struct peer peer = {.piece_bytes = WHOLE_BYTES, .message_bytes = WHOLE_BYTES, .claimed_bytes = WHOLE_BYTES, .broken = 2};

	ck_assert_int_eq(call_peer(&peer, BODY_BYTES), 0);
	ck_assert_uint_eq(peer.broken, 0);
}
END_TEST

START_TEST(takes_nothing_that_is_not_an_answer_to_its_request)
{
	struct peer other = {.piece_bytes = 64, .message_bytes = WHOLE_BYTES, .claimed_bytes = WHOLE_BYTES, .is_other = true};
	struct peer surplus = {.piece_bytes = 64, .message_bytes = HEAD_BYTES + 1, .claimed_bytes = HEAD_BYTES};
	struct peer tiny = {.piece_bytes = 64, .message_bytes = 3, .claimed_bytes = 3};
	struct peer huge = {.piece_bytes = 64, .message_bytes = 64, .claimed_bytes = UINT64_MAX / 2};

	ck_assert_int_eq(call_peer(&other, BODY_BYTES), STATUS_EPROTOCOL);
	ck_assert_int_eq(call_peer(&surplus, BODY_BYTES), STATUS_EPROTOCOL);
	ck_assert_int_eq(call_peer(&tiny, BODY_BYTES), STATUS_EPROTOCOL);
	ck_assert_int_eq(call_peer(&huge, BODY_BYTES), STATUS_EPROTOCOL);
}
END_TEST

/* ---- sockets of this host --------------------------------------------------------------------------------------- */

static struct sockaddr_un here = {.sun_family = AF_UNIX};

/* Opens a socket of this host whose queue has room for queue_count connections, and one more. */
static int listen_here(int queue_count, char *url, size_t capacity)
{
	int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);

	snprintf(here.sun_path, sizeof(here.sun_path), "/tmp/test_link.%d", (int)getpid());
	unlink(here.sun_path);
	ck_assert_int_eq(bind(fd, (struct sockaddr *)&here, sizeof(here)), 0);
	ck_assert_int_eq(listen(fd, queue_count), 0);
	snprintf(url, capacity, "ipc://%s", here.sun_path);
	return fd;
}

static int accept_and_greet(int listener)
{
	uint8_t handshake[SP_HANDSHAKE_BYTES], greeting[SP_HANDSHAKE_BYTES];
	int fd = accept(listener, NULL, NULL);

	ck_assert_int_ge(fd, 0);
	sp_handshake(SP_ROLE_REP, handshake);
	ck_assert_int_eq(send(fd, handshake, sizeof(handshake), MSG_NOSIGNAL), sizeof(handshake));
	ck_assert_int_eq(recv(fd, greeting, sizeof(greeting), MSG_WAITALL), sizeof(greeting));
	return fd;
}

static void *refusal_run(void *argument)
{
	enum { ID_AT = 9 };
	uint8_t request[ID_AT + SP_ID_BYTES], answer[SP_PREFIX_BYTES_MAX + HEAD_BYTES] = {0};
	int fd = accept_and_greet(*(int *)argument);
	size_t prefix_bytes;

	ck_assert_int_eq(recv(fd, request, sizeof(request), MSG_WAITALL), sizeof(request));
	prefix_bytes = sp_prefix(SP_WIRE_IPC, request + ID_AT, SP_ID_BYTES, HEAD_BYTES, answer);
	answer[prefix_bytes + 3] = HEAD_BYTES - 4;
	ck_assert_int_eq(send(fd, answer, prefix_bytes + HEAD_BYTES, MSG_NOSIGNAL), (ssize_t)prefix_bytes + HEAD_BYTES);
	close(fd);
	return NULL;
}

/* The peer answers and hangs up before it has read the whole request. The link must hear that also if it is still sending. */
START_TEST(hears_what_is_said_before_a_connection_ends)
{
	const size_t bodies[] = {0, 100000, 8000000};
	static const uint8_t head[] = {0, 0, 0}, body[8000000];
	struct reason reason = {.text = ""};
	struct link *link;
	char url[128];
	int fd = listen_here(8, url, sizeof(url));

	ck_assert_int_eq(link_open(&(struct link_options){.url = url, .socket_path = here.sun_path}, &link, &reason), 0);
	for (size_t i = 0; i < 300; i++) {
		const struct link_request request = {head, sizeof(head), body, bodies[i % 3], NULL, 0};
		struct link_answer answer;
		pthread_t thread;

		ck_assert_int_eq(pthread_create(&thread, NULL, refusal_run, &fd), 0);
		ck_assert_msg(link_call(link, &request, wait_now_ms() + WAIT_MAX_MS, &answer, &reason) == 0, "%zu: %s", i, reason.text);
		ck_assert_uint_eq(answer.count, HEAD_BYTES);
		free(answer.bytes);
		pthread_join(thread, NULL);
	}
	link_close(link);
	close(fd);
	unlink(here.sun_path);
}
END_TEST

struct waiting {
	struct link *link;
	int code;
};

static void *waiting_run(void *argument)
{
	struct waiting *waiting = argument;
	struct reason reason = {.text = ""};

	waiting->code = link_wait(waiting->link, wait_now_ms() + WAIT_MAX_MS, &reason);
	return NULL;
}

START_TEST(waits_where_others_wait_for_the_daemon_too)
{
	int others[2], count = 0;
	struct reason reason = {.text = ""};
	struct waiting waiting;
	pthread_t thread;
	char url[128];
	int fd = listen_here(0, url, sizeof(url));

	do {
		others[count] = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
	} while (connect(others[count++], (struct sockaddr *)&here, sizeof(here)) == 0 && count < 2);
	ck_assert_int_eq(errno, EAGAIN);
	ck_assert_int_eq(link_open(&(struct link_options){.url = url, .socket_path = here.sun_path}, &waiting.link, &reason), 0);
	ck_assert_int_eq(link_wait(waiting.link, wait_now_ms() + 100, &reason), STATUS_ETIMEOUT);
	ck_assert_msg(strstr(reason.text, "too many connections"), "%s", reason.text);

	ck_assert_int_eq(pthread_create(&thread, NULL, waiting_run, &waiting), 0);
	close(accept(fd, NULL, NULL));
	close(accept_and_greet(fd));
	pthread_join(thread, NULL);
	ck_assert_int_eq(waiting.code, 0);
	link_close(waiting.link);
	while (count > 0)
		close(others[--count]);
	close(fd);
	unlink(here.sun_path);
}
END_TEST

/* On a busy machine the deadline may pass between connecting in time and using the connection. */
START_TEST(starts_no_tls_handshake_after_the_deadline)
{
	struct connection connection = {.fd = -1, .is_secret = true};
	struct link_address address = {.wire = SP_WIRE_TCP};
	char tcp[64], url[80];
	int fd = listen_somewhere(tcp, sizeof(tcp)), code;

	snprintf(url, sizeof(url), "tls+%s", tcp);
	address.url = url;
	ck_assert_int_eq(nng_tls_config_alloc(&address.tls, NNG_TLS_MODE_CLIENT), 0);
	ck_assert_int_eq(nng_aio_alloc(&connection.aio, NULL, NULL), 0);
	ck_assert_int_eq(dial(&address, wait_now_ms() + WAIT_MAX_MS, &connection), 0);
	ck_assert_int_eq(stream_begin(&connection, wait_now_ms()), 0);
	while (!atomic_load(&connection.is_late))
		usleep(100);
	nng_aio_wait(connection.alarm); /* waits until the alarm has closed the stream */
	code = stream_handshake(&connection, wait_now_ms());
	ck_assert_int_eq(stream_end(&connection, code), NNG_ETIMEDOUT);
	nng_stream_free(connection.stream);
	nng_aio_free(connection.aio);
	nng_tls_config_free(address.tls);
	close(fd);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("names"), *answers = tcase_create("answers"), *local = tcase_create("here");

	tcase_add_test(tests, goes_on_after_deadlines_that_pass_while_a_name_is_looked_up);
	tcase_add_test(answers, puts_a_body_in_its_place_however_it_comes);
	tcase_add_test(answers, asks_again_where_an_answer_ends_in_the_middle);
	tcase_add_test(answers, takes_nothing_that_is_not_an_answer_to_its_request);
	tcase_add_test(answers, starts_no_tls_handshake_after_the_deadline);
	tcase_add_test(local, hears_what_is_said_before_a_connection_ends);
	tcase_add_test(local, waits_where_others_wait_for_the_daemon_too);
	return run_suite(suite_of(tests, answers, local));
}
