/*
 * Where connections come from: an address, with a certificate where it is tls+tcp. Loop thread.
 */
#pragma once

#include "daemon/io/common/socket_file.h"
#include "daemon/io/network/transport.h"
#include "daemon/io/network/transport_pending.h"
#include "proto/wire/sp.h"

struct listener {
	struct pending accepting; /* waits for a connection, or pauses after a failed accept */
	struct transport *transport;
	nng_stream_listener *stream; /* owned */
	enum sp_wire wire;
	bool pausing;
	bool renewing; /* the socket is made anew as soon as the operation has ended */
	nng_tls_config *tls; /* owned; of tls+tcp, else NULL */
	bool asks;           /* clients must show a certificate */
	char url[256];
	struct socket_file file; /* of ipc */
};

/* Listens at a url. Our codes or -errno, with a sentence; then there is nothing to finish. */
int listener_init(struct listener *listener, struct transport *transport, const char *url,
                  const struct transport_tls *tls, struct reason *reason);

/* Sets other certificates, if the listener has any: see transport_secure. */
int listener_secure(struct listener *listener, const struct transport_tls *tls, struct reason *reason);

/* listener_stands: whether clients find the socket. listener_renew makes it anew if they do not, when the present operation has ended. */
bool listener_stands(const struct listener *listener);
void listener_renew(struct listener *listener);

/* Accepts no more connections. */
void listener_close(struct listener *listener);

void listener_finish(struct listener *listener);
