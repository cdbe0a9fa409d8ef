/*
 * Makes requests of the bytes that have come. See transport_requests.h.
 */
#include "daemon/io/network/transport_requests.h"

#include <arpa/inet.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/config/access.h"
#include "daemon/io/network/transport_body.h"
#include "daemon/io/network/transport_place.h"

static struct connection *connection_of(struct pending *pending, size_t offset)
{
	return (struct connection *)(void *)((uint8_t *)pending - offset);
}

static void receive_next(struct connection *connection)
{
	const struct transport_options *options = &connection->transport->options;
	uint64_t now_ms = nng_clock(), due_ms;
	uint8_t *bytes, *more;
	size_t capacity, more_capacity;

	if (sp_idle(&connection->parser))
		connection->message_due_ms = 0;
	else if (connection->message_due_ms == 0)
		connection->message_due_ms = now_ms + options->message_timeout_ms;
	due_ms = connection->message_due_ms;
	if (due_ms == 0 && !place_is_taken(connection))
		due_ms = now_ms + options->handshake_timeout_ms;
	else if (due_ms == 0 && connection->peer.remote)
		due_ms = now_ms + options->keepalive_ms;
	sp_window(&connection->parser, &bytes, &capacity);
	sp_window_more(&connection->parser, &more, &more_capacity);
	connection->receiving.moved = body_takes_room(connection) ? &connection->transport->moved_bytes : NULL;
	flow_begin(&connection->receiving, (nng_iov){ bytes, capacity }, (nng_iov){ more, more_capacity }, due_ms,
	           connection->parser.body != NULL);
}

static void hand_over(struct connection *connection)
{
	struct transport *transport = connection->transport;
	struct sp_parser *parser = &connection->parser;
	struct exchange exchange = connection_exchange(connection);

	if (place_check(connection)) {
		connection->is_served = true;
		transport->in_hand = connection;
		transport->options.request(transport->options.context, &exchange, parser->header, parser->header_bytes,
		                           parser->body, (size_t)parser->body_bytes);
		transport->in_hand = NULL;
	}
	body_free(connection);
	sp_request_done(parser);
	connection->message_due_ms = 0;
}

/* Handles what has arrived, then asks for more. A peer that does not take its replies is not listened to. */
static void requests_advance(struct connection *connection)
{
	const struct transport_options *options = &connection->transport->options;

	while (!connection->closing && !connection->receiving.pending.under_way && !connection->turn.waits) {
		/* If the daemon is still finding out who asks, requests_judge goes on later. */
		if (connection->replies.bytes > options->reply_bytes_max || connection->peer.refused & ACCESS_ASKED) {
			connection->message_due_ms = 0;
			return;
		}
		switch (sp_next(&connection->parser, NULL)) {
		case SP_NEED_BYTES:
			receive_next(connection);
			break;
		case SP_NEED_BODY:
			if (place_check(connection))
				body_begin(connection);
			else
				sp_body_skip(&connection->parser);
			break;
		case SP_REQUEST:
			if (connection->has_turn)
				hand_over(connection);
			else
				turns_wait(options->turns, &connection->turn, connection->share.user);
			connection->has_turn = false;
			break;
		case SP_VIOLATION:
			options->counters->violations++;
			connection_close(connection);
			break;
		}
	}
}

/* Why a TLS handshake may have failed: NNG has the same code for most reasons. */
static const char *secret_fault(const struct connection *connection, int code)
{
	if (code == NNG_ETIMEDOUT)
		return "handshake-timeout";
	if (code == NNG_EPEERAUTH)
		return "its certificate is missing, expired, not signed by tls-ca=, or does not match its key";
	if (code == NNG_ECRYPTO && connection->asked)
		return "its certificate does not match its key, it rejected the daemon's certificate, or it does not "
		       "support TLS 1.2";
	if (code == NNG_ECRYPTO)
		return "it rejected the daemon's certificate, or does not support TLS 1.2";
	return "it disconnected during the handshake, perhaps because it rejected the daemon's certificate";
}

/* Says why a TLS connection came to nothing, whether it failed in receiving or in sending. */
static void say_secret(const struct connection *connection, int code)
{
	const struct transport_options *options = &connection->transport->options;
	char text[320];

	if (!connection->secret || connection->closing || sp_greeted(&connection->parser))
		return;
	options->counters->violations++;
	snprintf(text, sizeof text, "a TLS connection from %s failed: %s (%s)", connection->origin, nng_strerror(code),
	         secret_fault(connection, code));
	options->say(options->context, text);
}

/* ---- when something has ended ------------------------------------------------------------------------------------ */

static void received_handle(struct connection *connection)
{
	int code = flow_result(&connection->receiving), error = pending_error(code);

	if (connection->receiving.rests) {
		requests_advance(connection);
		return;
	}
	/* A peer that sends no request for long does nothing wrong: it may come back. */
	if (error == STATUS_ETIMEOUT && !sp_idle(&connection->parser))
		connection->transport->options.counters->violations++;
	if (error) {
		say_secret(connection, code);
		connection_close(connection);
		return;
	}
	sp_received(&connection->parser, connection->receiving.done_bytes);
	requests_advance(connection);
}

static void sent_handle(struct connection *connection)
{
	int code = flow_result(&connection->sending), error = pending_error(code);

	if (error) {
		if (error == STATUS_ETIMEOUT && !connection->closing && sp_greeted(&connection->parser))
			connection->transport->options.counters->violations++;
		say_secret(connection, code);
		connection_close(connection);
		return;
	}
	if (connection->handshake_sent)
		replies_sent(&connection->replies, connection->sending.done_bytes);
	connection->handshake_sent = true;
	connection_send(connection);
	requests_advance(connection);
}

/* Frees a closed connection without operations: none of them will do so when it ends. */
static void connection_settle(struct connection *connection)
{
	if (connection->closing && connection_is_idle(connection))
		connection_free(connection);
}

static void on_received(struct pending *pending)
{
	struct connection *connection = connection_of(pending, offsetof(struct connection, receiving.pending));

	received_handle(connection);
	connection_settle(connection);
}

static void on_sent(struct pending *pending)
{
	struct connection *connection = connection_of(pending, offsetof(struct connection, sending.pending));

	sent_handle(connection);
	connection_settle(connection);
}

static void on_turn(struct turn *turn)
{
	struct connection *connection = (struct connection *)(void *)((uint8_t *)turn - offsetof(struct connection, turn));

	connection->has_turn = true;
	requests_advance(connection);
	connection->has_turn = false;
	connection_settle(connection);
}

void requests_judge(struct connection *connection)
{
	const struct transport_options *options = &connection->transport->options;
	uint32_t before = connection->peer.refused;

	if (connection->closing)
		return;
	connection_classify(connection);
	if (connection->peer.refused == before)
		return;
	options->judged(options->context, &connection->peer);
	requests_advance(connection);
	connection_settle(connection);
}

/* ---- the beginning ----------------------------------------------------------------------------------------------- */

static struct connection *connection_make(struct transport *transport, nng_stream *stream)
{
	struct connection *connection = calloc(1, sizeof *connection);
	uint32_t index = 0;

	if (!connection)
		return NULL;
	if (flow_init(&connection->receiving, &transport->ended, stream, false) != 0 ||
	    flow_init(&connection->sending, &transport->ended, stream, true) != 0) {
		flow_finish(&connection->receiving);
		flow_finish(&connection->sending);
		free(connection);
		return NULL;
	}
	connection->receiving.pending.ended = on_received;
	connection->sending.pending.ended = on_sent;
	connection->turn.take = on_turn;
	while (transport->table[index])
		index++;
	transport->table[index] = connection;
	transport->connection_count++;
	connection->transport = transport;
	connection->id = ++transport->generation << 16 | index;
	connection->stream = stream;
	replies_init(&connection->replies, &connection->share);
	return connection;
}

static void origin_set(struct connection *connection)
{
	char number[INET6_ADDRSTRLEN] = "an unknown address";
	nng_sockaddr address;
	uint16_t port = 0;

	if (nng_stream_get_addr(connection->stream, NNG_OPT_REMADDR, &address) != 0)
		address.s_family = NNG_AF_UNSPEC;
	if (address.s_family == NNG_AF_INET) {
		(void)inet_ntop(AF_INET, &address.s_in.sa_addr, number, sizeof number);
		port = address.s_in.sa_port;
	} else if (address.s_family == NNG_AF_INET6) {
		(void)inet_ntop(AF_INET6, &address.s_in6.sa_addr, number, sizeof number);
		port = address.s_in6.sa_port;
	}
	snprintf(connection->origin, sizeof connection->origin, strchr(number, ':') ? "[%s]:%d" : "%s:%d", number, ntohs(port));
}

/* Notes what the system knows of a new peer. */
static void peer_find(struct connection *connection, const struct listener *listener)
{
	nng_stream *stream = connection->stream;
	uint64_t number;

	connection->peer = (struct peer){
		.id = connection->id, .remote = listener->wire == SP_WIRE_TCP, .uid = -1, .pid = -1,
	};
	connection->gid = -1;
	connection->secret = listener->tls;
	connection->asked = listener->asks;
	if (connection->secret)
		origin_set(connection);
	if (nng_stream_get_uint64(stream, NNG_OPT_IPC_PEER_UID, &number) == 0)
		connection->peer.uid = (int64_t)number;
	if (nng_stream_get_uint64(stream, NNG_OPT_IPC_PEER_PID, &number) == 0)
		connection->peer.pid = (int64_t)number;
	if (nng_stream_get_uint64(stream, NNG_OPT_IPC_PEER_GID, &number) == 0)
		connection->gid = (int64_t)number;
}

void requests_begin(struct transport *transport, nng_stream *stream, const struct listener *listener)
{
	struct connection *connection = NULL;

	if (!transport->stopping && transport->connection_count < transport->table_count)
		connection = connection_make(transport, stream);
	if (!connection) {
		transport->options.counters->connections_refused++;
		nng_stream_close(stream);
		nng_stream_free(stream);
		return;
	}
	connection->wire = listener->wire;
	sp_handshake(SP_ROLE_REP, connection->handshake);
	sp_parser_init(&connection->parser, listener->wire, transport->options.body_bytes_max);
	peer_find(connection, listener);
	connection_classify(connection);
	if (share_begin(&connection->share, transport->options.shares, &connection->peer) != 0 || !place_begin(connection)) {
		transport->options.counters->connections_refused++;
		connection_close(connection);
		connection_free(connection);
		return;
	}
	transport->options.counters->connections_accepted++;
	connection->message_due_ms = nng_clock() + transport->options.handshake_timeout_ms;
	connection_send(connection);
	requests_advance(connection);
}
