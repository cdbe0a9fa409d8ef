/*
 * Gives places to connections, and looks at certificates. See transport_place.h.
 */
#include "daemon/io/network/transport_place.h"

#include <errno.h>
#include <stdio.h>

bool place_is_taken(const struct connection *connection)
{
	return connection->share.held[SHARE_CONNECTIONS] > 0;
}

/* Whether a connection can be closed for another one of its user: no request was handled on it, and none is. */
static bool is_unused(const struct connection *connection)
{
	return !(place_is_taken(connection) && connection->is_served) && connection->receiving.pending.under_way &&
	       TAILQ_EMPTY(&connection->replies.queue) && !connection->closing;
}

/* The same user's oldest unused connection with a place of that kind, or NULL. */
static struct connection *unused_find(const struct connection *connection, enum share_kind kind)
{
	const struct transport *transport = connection->transport;
	struct connection *oldest = NULL;

	for (uint32_t i = 0; i < transport->table_count; i++) {
		struct connection *other = transport->table[i];

		if (other && other->share.user == connection->share.user && other->share.held[kind] > 0 && is_unused(other) &&
		    (!oldest || other->id < oldest->id))
			oldest = other;
	}
	return oldest;
}

/* Closes an unused connection of the same user. False: there is none. */
static bool unused_close(struct connection *connection, enum share_kind kind)
{
	struct connection *unused = unused_find(connection, kind);

	if (!unused)
		return false;
	connection->transport->options.counters->connections_refused++;
	connection_close(unused);
	return true;
}

/* Takes a place, if need be that of an unused connection. STATUS_EBUSY with a sentence. */
static int place_take(struct connection *connection, struct reason *reason)
{
	uint32_t max = connection->transport->options.connection_count_max;
	int code = share_place(&connection->share, SHARE_CONNECTIONS, max, reason);

	if (code && unused_close(connection, SHARE_CONNECTIONS))
		code = share_place(&connection->share, SHARE_CONNECTIONS, max, reason);
	return code;
}

bool place_begin(struct connection *connection)
{
	struct reason reason;

	return place_take(connection, &reason) == 0 || share_place_refused(&connection->share) ||
	       (unused_close(connection, SHARE_REFUSALS) && share_place_refused(&connection->share));
}

/*
 * A peer without the right certificate gets through the handshake, so that it can be told what is wrong: TLS itself would only
 * hang up. NNG knows the certificate only when the peer has sent something.
 */
static int certificate_check(const struct connection *connection, struct reason *reason)
{
	bool is_verified = false;

	if (!connection->asked || connection->is_served ||
	    (nng_stream_get_bool(connection->stream, NNG_OPT_TLS_VERIFIED, &is_verified) == 0 && is_verified))
		return 0;
	return reason_set(reason, -EACCES,
	                  "the daemon requires a client certificate, but this client's is missing, expired, or not "
	                  "signed by the daemon's tls-ca=: check EMAD_TLS_CERTIFICATE and EMAD_TLS_KEY");
}

static void say_refused(const struct connection *connection)
{
	const struct transport_options *options = &connection->transport->options;
	char text[200];

	options->counters->violations++;
	snprintf(text, sizeof text,
	         "a TLS connection from %s was refused: its certificate is missing, expired, or not signed by tls-ca=",
	         connection->origin);
	options->say(options->context, text);
}

bool place_check(struct connection *connection)
{
	struct reason reason;
	int code = certificate_check(connection, &reason);

	if (code) {
		connection_give_place(connection);
		(void)share_place_refused(&connection->share);
		if (!connection->is_refused)
			say_refused(connection);
	} else if (place_is_taken(connection) || (connection->peer.remote && !connection->is_served)) {
		/* The first request of a peer on another host may show a token. Then the place counts for the token's user. */
		return true;
	} else {
		code = place_take(connection, &reason);
		if (!code)
			return true;
		connection->transport->options.counters->connections_refused++;
	}
	connection->is_refused = true;
	connection_refuse(connection, code, &reason);
	return false;
}

void place_identify(struct connection *connection)
{
	connection_give_place(connection);
	if (share_move(&connection->share, &connection->peer) != 0 || !place_begin(connection))
		connection_close(connection);
}
