/*
 * Small requests: the daemon's hello against an echo by NNG's own REP socket, in one run.
 *
 * Both are asked by the same stock REQ client over ipc with requests of the same bytes, and both answer with as many.
 * "One at a time" is one request after the other, "pipelined" keeps DEPTH of them in flight. The rounds of all four
 * take turns. The echo is a process of its own (this program once more) and serves DEPTH requests at once, so that it
 * has no smaller share of the machine than the daemon.
 *
 *   bench_requests DAEMON_URL FOLDER ROUNDS MILLISECONDS    one JSON object a line: requests a second of every round
 *   bench_requests --echo URL REPLY_BYTES                   the echo, until its standard input ends
 */
#include "proto/wire/message.h"
#include "tests/bench/stock_nng.h"

#include <string.h>

enum {
	DEPTH = IN_FLIGHT_MAX,
	ROUNDS_MAX = 100,
};

static size_t reply_bytes;

static void echo(uint64_t index, nng_msg *message)
{
	(void)index;
	check(nng_msg_realloc(message, reply_bytes), "a reply");
}

static struct peer echo_start(const char *program, const char *url, size_t bytes)
{
	char text[24];

	snprintf(text, sizeof text, "%zu", bytes);
	return peer_start((char *[]){(char *)(uintptr_t)program, "--echo", (char *)(uintptr_t)url, text, NULL});
}

/* ---- the client ----------------------------------------------------------------------------------------------- */

static nng_msg *request_make(uint64_t index)
{
	struct request request = {.operation = OP_HELLO};
	uint8_t bytes[256];
	size_t count;
	nng_msg *message;

	(void)index;
	request_set(&request, agent, text_of("bench_requests"));
	if (request_encode(&request, bytes, sizeof bytes, &count, NULL) != 0)
		fail("the request", "does not fit");
	check(nng_msg_alloc(&message, 0), "a message");
	check(nng_msg_append(message, bytes, count), "a message");
	return message;
}

/* Asks once; the bytes of the reply. */
static size_t ask(nng_socket socket)
{
	nng_msg *reply = answer_to(socket, request_make(0));
	size_t count = nng_msg_len(reply);

	nng_msg_free(reply);
	return count;
}

static double one_at_a_time(nng_socket socket, double seconds)
{
	double begun = clock_seconds(), now = begun;
	unsigned long count = 0;

	while (now - begun < seconds) {
		ask(socket);
		count++;
		now = clock_seconds();
	}
	return (double)count / (now - begun);
}

/* ---- the rounds ----------------------------------------------------------------------------------------------- */

static void rates_print(const char *row, const double *daemon, const double *peer, int count)
{
	printf("{\"row\": \"%s\", \"daemon\": [", row);
	for (int i = 0; i < count; i++)
		printf("%s%.1f", i ? ", " : "", daemon[i]);
	printf("], \"nng_rep0\": [");
	for (int i = 0; i < count; i++)
		printf("%s%.1f", i ? ", " : "", peer[i]);
	printf("]}\n");
}

static int measure(const char *program, const char *daemon_url, const char *folder, int round_count, double seconds)
{
	double single[2][ROUNDS_MAX], many[2][ROUNDS_MAX];
	nng_socket sockets[2];
	char url[512];
	struct peer peer;

	snprintf(url, sizeof url, "ipc://%s/echo.sock", folder);
	sockets[0] = connect_to(daemon_url);
	peer = echo_start(program, url, ask(sockets[0]));
	sockets[1] = connect_to(url);
	ask(sockets[1]);
	for (int round = 0; round < round_count; round++) {
		for (int which = 0; which < 2; which++)
			single[which][round] = one_at_a_time(sockets[which], seconds);
		for (int which = 0; which < 2; which++)
			many[which][round] = pipelined_rate(sockets[which], DEPTH, (struct question){.make = request_make}, seconds);
	}
	rates_print("one at a time", single[0], single[1], round_count);
	rates_print("64 in flight", many[0], many[1], round_count);
	nng_close(sockets[0]);
	nng_close(sockets[1]);
	peer_end(&peer);
	return 0;
}

int main(int argc, char **argv)
{
	if (argc == 4 && strcmp(argv[1], "--echo") == 0) {
		reply_bytes = strtoul(argv[3], NULL, 10);
		return peer_serve(argv[2], DEPTH, echo);
	}
	if (argc == 5) {
		int round_count = atoi(argv[3]), milliseconds = atoi(argv[4]);

		if (round_count > 0 && round_count <= ROUNDS_MAX && milliseconds > 0)
			return measure(argv[0], argv[1], argv[2], round_count, milliseconds * 1e-3);
	}
	fprintf(stderr, "usage: bench_requests DAEMON_URL FOLDER ROUNDS MILLISECONDS\n");
	return 2;
}
