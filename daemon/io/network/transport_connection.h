/*
 * One connection: its requests come in one direction (transport_requests.h), its replies go in the other. It is looked after
 * by the loop thread; NNG's threads move its bytes (transport_flow.h).
 */
#pragma once

#include "daemon/core/peer.h"
#include "daemon/io/network/transport_flow.h"
#include "daemon/io/network/transport_inner.h"
#include "daemon/io/network/transport_replies.h"
#include "proto/wire/sp.h"

enum { CONNECTION_ORIGIN_BYTES = 56 }; /* [IPv6]:port */

struct connection {
	struct flow receiving, sending;
	struct transport *transport;
	uint64_t id; /* generation << 16 | index in the table */
	enum sp_wire wire;
	nng_stream *stream; /* owned */
	bool closing;
	bool secret; /* TLS */
	bool asked;  /* the listener asks for a certificate */
	bool placed; /* the body lies where the core wants it, in memory that is not ours */
	bool is_served;  /* a request was handled */
	bool is_refused; /* a request was refused, because the peer has no place, or no certificate */
	char origin[CONNECTION_ORIGIN_BYTES]; /* the address of a peer that speaks TLS, for people */
	bool handshake_sent;
	uint64_t message_due_ms; /* deadline of the message being received; 0: none has begun */
	uint64_t room_due_ms; /* when to give up waiting for room for a body, unless other bodies move; 0: it does not wait */
	uint64_t moved_bytes; /* the transport's moved_bytes at the last look */
	struct peer peer;
	int64_t gid; /* of the peer; -1: not known */
	struct share share;
	struct turn turn; /* of the request in hand */
	bool has_turn;
	struct replies replies;
	uint8_t handshake[SP_HANDSHAKE_BYTES];
	struct sp_parser parser;
};

/* The connection with that id; NULL: the peer is gone. */
struct connection *connection_find(const struct transport *transport, uint64_t id);

/* Asks anew what the peer is let into. */
void connection_classify(struct connection *connection);

/* The peer that has sent the request in hand, and what its answer must be addressed with. */
struct exchange connection_exchange(const struct connection *connection);

/* Answers the request in hand with that status. */
void connection_refuse(struct connection *connection, int code, const struct reason *reason);

void connection_reply(struct connection *connection, const struct exchange *exchange, const struct reply *reply,
                      const void *body, size_t body_bytes);

/* Begins to send the next reply, if nothing is being sent. */
void connection_send(struct connection *connection);

/* Gives back the connection's place, of whatever kind. */
void connection_give_place(struct connection *connection);

/*
 * Ends a connection. It is freed when its operations have ended, in transport_poll; only then is it reported as gone,
 * because this may be called in the middle of a reply.
 */
void connection_close(struct connection *connection);

/* Whether no operation of the connection is under way. */
bool connection_is_idle(const struct connection *connection);

/* Frees a connection, which must be idle. */
void connection_free(struct connection *connection);
