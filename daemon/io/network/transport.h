/*
 * The NNG socket: REQ/REP of the scalability protocols, served on NNG's streams with our own framing (proto/wire/sp.h).
 *
 * Not nng_rep0, because in NNG 1.5.2 one connect() and close() stops such a listener for ever, because a stalled peer
 * has no time limit there, and because a stream receives straight to the place that we name. Any stock NNG `req` socket
 * is a client.
 *
 *     NNG's threads: an operation has ended -> put it into a list, wake the loop
 *     loop thread:   transport_poll -> parse, start the next operation, or wait for a turn (core/common/turns.h)
 *                    the turn has come -> hand the request over
 *
 *     transport_listener     where connections come from
 *     transport_connection   one peer, and the replies to it
 *     transport_requests     what a peer asks
 *     transport_place        which peers may ask
 *     transport_body         where large requests are received
 *     transport_replies      replies that wait to be sent
 *     transport_flow         the bytes of one direction
 *     transport_pending      brings ended operations from NNG's threads to the loop
 *
 * Every connection has a deadline for its handshake and for each message, a budget of unsent reply bytes beyond which
 * nothing more is read from it, and a deadline for a peer that does not read its replies. Places for connections, room for
 * large bodies and for replies are shared out among users (daemon/core/common/shares.h). A user who wants more gets an error with a
 * sentence. The body of a request that is refused is thrown away as it comes.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "daemon/core/common/shares.h"
#include "daemon/core/common/turns.h"
#include "daemon/core/peer.h"
#include "proto/wire/counters.h"
#include "proto/wire/message.h"
#include "proto/wire/status.h"

struct transport;

struct transport_options {
	uint32_t connection_count_max;
	uint32_t socket_mode;          /* permissions of an ipc socket */
	uint32_t handshake_timeout_ms; /* from accepting to the handshake */
	uint32_t message_timeout_ms;   /* from a message's first byte to its last, and for each reply */
	uint32_t keepalive_ms;         /* how long a peer behind tcp may say nothing */
	uint64_t body_bytes_max;       /* of one message */
	uint64_t bodies_bytes_max;     /* of larger bodies being received, all connections together */
	uint64_t reply_bytes_max;      /* unsent replies beyond which a peer is no longer read */
	uint64_t replies_bytes_max;    /* unsent replies of all peers together beyond which large ones are refused */
	struct counters *counters;     /* loop thread; outlives the transport */
	struct shares *shares;         /* outlives the transport */
	struct turns *turns;           /* outlives the transport; says whose request is next; the daemon's loop calls `take` */
	void *context;                 /* for the functions below */
	/* Says what a peer is not let into (struct peer's refused). gid: of a peer on this host; -1: not known. */
	uint32_t (*classify)(void *context, const struct peer *peer, int64_t gid);
	/* Hears of a peer that is let into other things than before. */
	void (*judged)(void *context, const struct peer *peer);
	void (*wake)(void *context);   /* any thread calls this when transport_poll has something to do */
	void (*request)(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes,
	                const uint8_t *body, size_t body_bytes);
	/* Whether a request is refused whatever its body is. Then this has answered it. */
	bool (*refuse)(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes);
	/* Hears what went wrong with a peer before its first request, mostly with TLS. */
	void (*say)(void *context, const char *text);
	/* Chooses where a body is received, and `request` finds it there. NULL: the transport chooses. */
	uint8_t *(*place)(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes,
	                  uint64_t body_bytes);
	void (*gone)(void *context, uint64_t peer);
};

/* How many threads transport_start makes. If only some of them can be made, NNG crashes, or hangs. */
uint32_t transport_thread_count(void);

/* Starts NNG's threads, with all signals blocked in them. */
int transport_start(const struct transport_options *options, struct transport **ret_transport);

/*
 * Sets other limits: the options above `counters`, but for socket_mode. Connections that are there stay. -ENOMEM: nothing has changed.
 */
int transport_reconfigure(struct transport *transport, const struct transport_options *options);

/* Asks anew what each peer is let into. Not from within the functions above. */
void transport_classify(struct transport *transport);

/* What tls+tcp:// needs, in PEM format. */
struct transport_tls {
	const char *certificate, *key;
	const char *authority; /* that clients' certificates must be from; NULL: they need none */
};

/*
 * Listens at a url: ipc://PATH, tcp://ADDRESS:PORT, tls+tcp://ADDRESS:PORT. tls is for the last kind alone. Our codes
 * or -errno, with a sentence.
 */
int transport_listen(struct transport *transport, const char *url, const struct transport_tls *tls,
                     struct reason *reason);

/*
 * Sets other certificates, for connections that are made from now on. STATUS_EARGUMENT: they cannot be used, and nothing has changed.
 */
int transport_secure(struct transport *transport, const struct transport_tls *tls, struct reason *reason);

/* transport_stands: whether clients find all sockets. transport_renew makes those anew that they do not find. */
bool transport_stands(const struct transport *transport);
void transport_renew(struct transport *transport);

/* Notes the name of the token that a remote peer has shown. */
void transport_identify(struct transport *transport, uint64_t peer, const char *name);

/* Has peers with that token count as unknown from now on. Not from within the functions above. */
void transport_forget(struct transport *transport, const char *name);

/* Does what NNG's threads have left to do. Loop thread; may call request and gone. */
void transport_poll(struct transport *transport);

/* Sends a reply, or drops it if the peer is gone. Copies the body. */
void transport_reply(struct transport *transport, const struct exchange *exchange, const struct reply *reply,
                     const void *body, size_t body_bytes);

/*
 * Ends connections that receive a body into those bytes, so that nobody writes there when this returns. Leaves the connection whose
 * request is in hand.
 */
void transport_withdraw(struct transport *transport, const uint8_t *base, uint64_t bytes);

/* Closes listeners, sends what is queued, closes connections; waits at most deadline_ms for all that. */
void transport_stop(struct transport *transport, uint32_t deadline_ms);
