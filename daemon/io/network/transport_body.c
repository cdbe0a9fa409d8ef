/*
 * Finds room for bodies. See transport_body.h.
 */
#include "daemon/io/network/transport_body.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>

enum {
	BODY_SMALL_BYTES = 256 * 1024, /* smaller bodies always have room, so that nobody waits behind large ones */
	BODY_PAUSE_MS = 20,            /* until the next look whether there is room for a body */
	BODY_HOPE_MS = 900,            /* to wait for room while the bodies that take it up do not move */
};

/* Answers a peer whose body found no room in time, and throws the body away. */
static void body_refuse(struct connection *connection, const struct reason *reason)
{
	connection->transport->options.counters->bodies_refused++;
	connection_refuse(connection, STATUS_EBUSY, reason);
	sp_body_skip(&connection->parser);
	connection->message_due_ms = connection->room_due_ms = 0;
}

/* Makes memory for the body; NULL: there is none now. */
static uint8_t *body_make(struct connection *connection, struct reason *reason)
{
	uint64_t bytes = connection->parser.body_bytes;
	uint8_t *place;

	if (bytes > BODY_SMALL_BYTES &&
	    share_take(&connection->share, SHARE_BODY_BYTES, bytes, connection->transport->options.bodies_bytes_max, reason) != 0)
		return NULL;
	place = malloc(bytes);
	if (!place) {
		reason_set(reason, -ENOMEM,
		           "the daemon has no memory to receive a message of %" PRIu64 " bytes: try again later",
		           bytes);
		if (bytes > BODY_SMALL_BYTES)
			share_give(&connection->share, SHARE_BODY_BYTES, bytes);
	}
	return place;
}

bool body_takes_room(const struct connection *connection)
{
	return connection->parser.body && !connection->placed && connection->parser.body_bytes > BODY_SMALL_BYTES;
}

/* Whether it is of no use to wait for room. */
static bool is_hopeless(struct connection *connection, uint64_t now_ms)
{
	uint64_t moved_bytes = atomic_load_explicit(&connection->transport->moved_bytes, memory_order_relaxed);

	if (connection->room_due_ms == 0 || moved_bytes != connection->moved_bytes)
		connection->room_due_ms = now_ms + BODY_HOPE_MS;
	connection->moved_bytes = moved_bytes;
	return connection->room_due_ms <= now_ms || connection->message_due_ms <= now_ms;
}

void body_begin(struct connection *connection)
{
	const struct transport_options *options = &connection->transport->options;
	struct sp_parser *parser = &connection->parser;
	struct exchange exchange = connection_exchange(connection);
	uint64_t now_ms = nng_clock();
	struct reason reason;
	uint8_t *place;

	if (options->refuse(options->context, &exchange, parser->header, parser->header_bytes)) {
		sp_body_skip(parser);
		return;
	}
	place = options->place(options->context, &exchange, parser->header, parser->header_bytes, parser->body_bytes);
	if (connection->closing)
		return;
	connection->placed = place != NULL;
	if (!place)
		place = body_make(connection, &reason);
	if (place) {
		sp_body_place(parser, place);
		connection->room_due_ms = 0;
		if (!connection->placed)
			connection->message_due_ms = 0; /* the peer has its whole time again, after the wait for room */
		return;
	}
	if (connection->message_due_ms == 0)
		connection->message_due_ms = now_ms + options->message_timeout_ms;
	if (is_hopeless(connection, now_ms))
		body_refuse(connection, &reason);
	else
		flow_rest(&connection->receiving, BODY_PAUSE_MS);
}

void body_free(struct connection *connection)
{
	struct sp_parser *parser = &connection->parser;

	if (!connection->placed) {
		if (body_takes_room(connection))
			share_give(&connection->share, SHARE_BODY_BYTES, parser->body_bytes);
		free(parser->body);
	}
	connection->placed = false;
	parser->body = NULL;
}
