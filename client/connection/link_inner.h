/*
 * Inside the link: streams, which link_dial.c connects, and link_stream.c reads and writes. They are NNG's, and on this host
 * sockets of our own (link_socket.c). All codes are NNG's, until link_error.c translates them.
 */
#pragma once

#include <nng/nng.h>
#include <nng/supplemental/tls/tls.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "client/connection/link.h"
#include "proto/wire/sp.h"
#include "proto/wire/status.h"

struct credentials;

struct link_address {
	const char *_Atomic url; /* borrowed */
	enum sp_wire wire;
	nng_tls_config *tls; /* owned; NULL: without */
};

struct link {
	struct link_options options; /* borrowed until link_close */
	struct link_address address; /* owned */
	_Atomic uint32_t request_id;
	pthread_mutex_t lock;
	struct connection *idle; /* guarded by lock; owned */
};

/* One request at a time goes over it. */
struct connection {
	struct connection *next; /* guarded by the link's lock */
	int fd;             /* owned; a socket on this host; -1: NNG's stream */
	nng_stream *stream; /* owned, like its aio; NULL: the socket */
	int stream_fd;      /* borrowed from the stream, for fork_forget; -1: not known */
	nng_aio *aio;
	sem_t done;           /* posted at the end of each operation of the aio */
	bool is_secret;       /* by TLS */
	bool has_ended;       /* of no use for another request */
	nng_aio *alarm;       /* over TLS, while something is under way */
	_Atomic bool is_late; /* the alarm has closed the stream */
};

/* ---- link_dial.c ------------------------------------------------------------------------------------------------- */

/* Sets up TLS for the address: the certificates that the daemon must have, and the client's own. */
int dial_secure(struct link_address *address, const struct credentials *credentials);

/* What can connect to the address, if anything can. */
int dial_prepare(const struct link_address *address, nng_stream_dialer **ret_dialer);

/* Connects. NNG_EAGAIN: the queue of a socket on this host was full all the time. */
int dial(const struct link_address *address, int64_t deadline_ms, struct connection *connection);

/* Between two attempts. */
void dial_pause(int64_t deadline_ms);

/* ---- link_socket.c ----------------------------------------------------------------------------------------------- */

enum { SOCKET_PART_COUNT_MAX = 3 }; /* of what is sent at once */

/* Connects to a socket on this host. NNG_EAGAIN: the daemon's queue of connections is full. */
int socket_dial(const char *path, int *ret_fd);

/*
 * Sends as many bytes as there is room for, at least one. Receives as many as are there, at least one and at most the capacity;
 * NNG_ECONNSHUT: no more will come.
 */
int socket_send(int fd, const nng_iov *parts, unsigned count, int64_t deadline_ms, size_t *ret_count);
int socket_receive(int fd, uint8_t *bytes, size_t capacity, int64_t deadline_ms, size_t *ret_count);

/* ---- link_stream.c ----------------------------------------------------------------------------------------------- */

/* Allocates the aio of a connection over the network. */
int stream_prepare(struct connection *connection);

/*
 * Stand around the other calls: whatever the daemon does, those end at the deadline. stream_end takes the code of the last of
 * them, and returns it or NNG_ETIMEDOUT.
 */
int stream_begin(struct connection *connection, int64_t deadline_ms);
int stream_end(struct connection *connection, int code);

int stream_handshake(struct connection *connection, int64_t deadline_ms);

/* Sends all parts, and changes them on the way. */
int stream_send(struct connection *connection, nng_iov *parts, unsigned count, int64_t deadline_ms);

/* Receives at least `least` bytes, and those that come with them up to the capacity. stream_receive: exactly `count` bytes. */
int stream_receive_some(struct connection *connection, uint8_t *bytes, size_t least, size_t capacity,
                        int64_t deadline_ms, size_t *ret_count);
int stream_receive(struct connection *connection, uint8_t *bytes, size_t count, int64_t deadline_ms);

/* NULL is allowed. */
void stream_close(struct connection *connection);

/* ---- link_message.c ---------------------------------------------------------------------------------------------- */

/* Sends a request. Receives the answer to the request of that id. */
int request_send(enum sp_wire wire, struct connection *connection, const struct link_request *request,
                 const uint8_t id[SP_ID_BYTES], int64_t deadline_ms);
int answer_receive(enum sp_wire wire, struct connection *connection, const struct link_request *request,
                   const uint8_t id[SP_ID_BYTES], int64_t deadline_ms, struct link_answer *ret_answer);

/* ---- link_error.c ------------------------------------------------------------------------------------------------ */

/* Translates one of NNG's codes, which are positive, to the library's. */
int link_code(int code);

/* Explains one of NNG's codes in a sentence, whatever was done, and returns the library's code. So do the next two. */
int link_fault(const struct link *link, int code, struct reason *reason);

/* Explains why there is no connection. broke: the daemon took it, and then hung up or said nothing. */
int connection_fault(const struct link *link, int code, bool broke, struct reason *reason);

/* Explains why a request on a connection has failed. */
int exchange_fault(const struct link *link, int code, struct reason *reason);
