/*
 * Sends and receives datagrams with file descriptors. See attach.h.
 */
#include "daemon/io/attach.h"

#include <errno.h>
#include <fcntl.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "daemon/core/config/access.h"
#include "daemon/io/common/socket_file.h"

enum {
	DATAGRAM_BYTES_MAX = MESSAGE_PREFIX_BYTES + MESSAGE_HEADER_BYTES_MAX,
	ACCEPT_PAUSE_MS = 100, /* after a failed accept, for want of file descriptors perhaps */
	GROUP_COUNT_MAX = 1024, /* of a peer; more are looked up by its user */
};

struct attached {
	uv_poll_t poll;
	struct attach *attach;
	LIST_ENTRY(attached) link;
	int fd;
	bool closing;
	struct peer peer;
	struct share share;
	struct turn turn; /* waits while there is something to be read */
};

/* The socket at which clients connect. If its file is gone, another socket takes its place. */
struct entrance {
	uv_poll_t poll;
	struct attach *attach;
	int fd;
};

struct attach {
	struct attach_options options;
	struct entrance *entrance; /* owned */
	uv_timer_t pause; /* runs while nothing is accepted */
	bool closing;
	struct socket_file file; /* of the socket, or a link to the file of one that was handed over */
	bool is_given;           /* the file is that of a socket that was handed over, and not ours to remove */
	LIST_HEAD(, attached) peers; /* owned */
	uint64_t peer_next;
	uint8_t datagram[DATAGRAM_BYTES_MAX + 1];
};

/* Reports the peer as gone. peer_close cannot do that, because it may be called in the middle of a reply. */
static void on_closed(uv_handle_t *handle)
{
	struct attached *peer = handle->data;
	struct attach *attach = peer->attach;

	LIST_REMOVE(peer, link);
	turns_leave(attach->options.turns, &peer->turn);
	/* When the daemon ends, the service and its shares may be gone already. */
	if (!attach->closing) {
		attach->options.gone(attach->options.context, peer->peer.id);
		share_end(&peer->share);
	}
	close(peer->fd);
	free(peer);
}

static void peer_close(struct attached *peer)
{
	if (peer->closing)
		return;
	peer->closing = true;
	uv_close((uv_handle_t *)&peer->poll, on_closed);
}

static int place_take(struct attached *peer, struct reason *reason)
{
	return share_place(&peer->share, SHARE_ATTACHED, peer->attach->options.connection_count_max, reason);
}

/* Takes one of the places in which peers are told that there is no room, if need be that of the same user's oldest peer there. */
static bool place_take_refused(struct attached *peer)
{
	struct attached *oldest = NULL;

	if (share_place_refused(&peer->share))
		return true;
	LIST_EACH (other, &peer->attach->peers, link)
		if (other->share.user == peer->share.user && other->share.held[SHARE_REFUSALS] > 0)
			oldest = other;
	if (!oldest)
		return false;
	share_give(&oldest->share, SHARE_REFUSALS, oldest->share.held[SHARE_REFUSALS]);
	peer_close(oldest);
	return share_place_refused(&peer->share);
}

/* Whether the request in hand may be handled. If not, this answers it, and ends the connection. */
static bool place_check(struct attached *peer, const struct exchange *exchange)
{
	struct attach *attach = peer->attach;
	struct reply reply = { 0 };
	struct reason reason;

	if (peer->share.held[SHARE_ATTACHED] > 0 || place_take(peer, &reason) == 0)
		return true;
	attach->options.counters->connections_refused++;
	reply_set(&reply, status, STATUS_EBUSY);
	reply_set(&reply, error, text_of(reason.text));
	attach_reply(attach, exchange, &reply, NULL, 0, -1);
	peer_close(peer);
	return false;
}

static void on_turn(struct turn *turn)
{
	struct attached *peer = (struct attached *)(void *)((uint8_t *)turn - offsetof(struct attached, turn));
	struct attach *attach = peer->attach;
	struct exchange exchange = { .peer = peer->peer };
	const uint8_t *header, *body;
	size_t header_bytes, body_bytes;
	ssize_t count;

	/* peer_listen goes on when the daemon knows what the peer may ask for. */
	if (peer->closing || peer->peer.refused & ACCESS_ASKED)
		return;
	count = recv(peer->fd, attach->datagram, sizeof attach->datagram, MSG_DONTWAIT | MSG_TRUNC);
	if (count < 0 && (errno == EAGAIN || errno == EINTR))
		return;
	if (count <= 0) {
		peer_close(peer);
		return;
	}
	if (count > DATAGRAM_BYTES_MAX || message_split(attach->datagram, (size_t)count, &header, &header_bytes, &body,
	                                                &body_bytes, NULL) != 0) {
		attach->options.counters->violations++;
		peer_close(peer);
		return;
	}
	if (place_check(peer, &exchange))
		attach->options.request(attach->options.context, &exchange, header, header_bytes, body, body_bytes);
}

static void on_readable(uv_poll_t *poll, int status, int events)
{
	struct attached *peer = poll->data;

	(void)events;
	if (status < 0)
		peer_close(peer);
	else if (!peer->turn.waits)
		turns_wait(peer->attach->options.turns, &peer->turn, peer->share.user);
}

/* Finds out who the peer is, and what it is let into. The kernel keeps the user and groups with which it connected. */
static void peer_classify(struct attached *peer)
{
	const struct attach_options *options = &peer->attach->options;
	struct ucred credentials = { .pid = -1, .uid = (uid_t)-1, .gid = (gid_t)-1 };
	socklen_t credential_bytes = sizeof credentials;
	gid_t groups[GROUP_COUNT_MAX];
	socklen_t group_bytes = sizeof groups;
	bool known = getsockopt(peer->fd, SOL_SOCKET, SO_PEERGROUPS, groups, &group_bytes) == 0;

	(void)getsockopt(peer->fd, SOL_SOCKET, SO_PEERCRED, &credentials, &credential_bytes);
	peer->peer.uid = credentials.uid == (uid_t)-1 ? -1 : (int64_t)credentials.uid;
	peer->peer.pid = credentials.pid;
	peer->peer.refused = options->classify(options->context, peer->peer.uid,
	                                       credentials.gid == (gid_t)-1 ? -1 : (int64_t)credentials.gid,
	                                       known ? groups : NULL, known ? group_bytes / sizeof groups[0] : 0);
}

/* Listens to the peer, unless the daemon is still finding out what it may ask for. */
static void peer_listen(struct attached *peer)
{
	if (peer->peer.refused & ACCESS_ASKED)
		(void)uv_poll_stop(&peer->poll);
	else
		(void)uv_poll_start(&peer->poll, UV_READABLE | UV_DISCONNECT, on_readable);
}

void attach_reconfigure(struct attach *attach, uint32_t connection_count_max)
{
	attach->options.connection_count_max = connection_count_max;
}

void attach_classify(struct attach *attach)
{
	LIST_EACH (peer, &attach->peers, link) {
		uint32_t before = peer->peer.refused;

		if (peer->closing)
			continue;
		peer_classify(peer);
		if (peer->peer.refused == before)
			continue;
		attach->options.judged(attach->options.context, &peer->peer);
		if (!peer->closing)
			peer_listen(peer);
	}
}

static void on_connection(uv_poll_t *poll, int status, int events);

static void on_pause_over(uv_timer_t *timer)
{
	struct attach *attach = timer->data;

	(void)uv_poll_start(&attach->entrance->poll, UV_READABLE, on_connection);
}

/* Makes the peer of a new connection. NULL: there is no memory, or no place. */
static struct attached *peer_make(struct attach *attach, int fd)
{
	struct attached *peer = calloc(1, sizeof *peer);
	struct reason reason;

	if (!peer)
		return NULL;
	peer->attach = attach;
	peer->fd = fd;
	peer->poll.data = peer;
	peer->turn.take = on_turn;
	peer->peer = (struct peer){ .id = attach->peer_next++, .attach = true };
	peer_classify(peer);
	if (share_begin(&peer->share, attach->options.shares, &peer->peer) != 0 ||
	    (place_take(peer, &reason) != 0 && !place_take_refused(peer)) ||
	    uv_poll_init(attach->options.loop, &peer->poll, fd) != 0) {
		share_end(&peer->share);
		free(peer);
		return NULL;
	}
	return peer;
}

static void on_connection(uv_poll_t *poll, int status, int events)
{
	const struct entrance *entrance = poll->data;
	struct attach *attach = entrance->attach;
	struct attached *peer;
	int fd = accept4(entrance->fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);

	(void)status;
	(void)events;
	if (fd < 0) {
		if (errno != EAGAIN && errno != EINTR && errno != ECONNABORTED) {
			(void)uv_poll_stop(poll);
			(void)uv_timer_start(&attach->pause, on_pause_over, ACCEPT_PAUSE_MS, 0);
		}
		return;
	}
	peer = peer_make(attach, fd);
	if (!peer) {
		attach->options.counters->connections_refused++;
		close(fd);
		return;
	}
	attach->options.counters->connections_accepted++;
	LIST_INSERT_HEAD(&attach->peers, peer, link);
	peer_listen(peer);
}

/* Makes a socket that listens at the path. -errno. */
static int socket_make(struct attach *attach, int *ret_fd)
{
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC | SOCK_NONBLOCK, 0), code = 0;

	if (fd < 0)
		return -errno;
	socket_file_beside(&attach->file, address.sun_path);
	(void)unlink(address.sun_path);
	if (bind(fd, (const struct sockaddr *)&address, sizeof address) != 0 || listen(fd, 128) != 0)
		code = -errno;
	if (!code)
		code = socket_file_name(&attach->file, attach->options.socket_mode);
	if (code) {
		close(fd);
		return code;
	}
	attach->is_given = false;
	*ret_fd = fd;
	return 0;
}

/* Makes the path lead to the socket that was handed over. -errno. */
static int socket_adopt(struct attach *attach, int fd)
{
	struct sockaddr_un given = { .sun_family = AF_UNIX };
	socklen_t given_bytes = sizeof given - 1;
	int flags = fcntl(fd, F_GETFL);

	if (flags < 0 || fcntl(fd, F_SETFL, flags | O_NONBLOCK) < 0 ||
	    getsockname(fd, (struct sockaddr *)&given, &given_bytes) != 0)
		return -errno;
	attach->is_given = strcmp(given.sun_path, attach->file.path) == 0;
	if (!attach->is_given) {
		(void)unlink(attach->file.path);
		if (symlink(given.sun_path, attach->file.path) != 0)
			return -errno;
	}
	socket_file_know(&attach->file);
	return 0;
}

static void on_entrance_closed(uv_handle_t *handle)
{
	struct entrance *entrance = handle->data;

	close(entrance->fd);
	free(entrance);
}

/* Has clients connect at this socket from now on. Takes the socket, also on failure. */
static int entrance_open(struct attach *attach, int fd)
{
	struct entrance *entrance = calloc(1, sizeof *entrance);
	int code = entrance ? uv_poll_init(attach->options.loop, &entrance->poll, fd) : -ENOMEM;

	if (code) {
		close(fd);
		free(entrance);
		return code;
	}
	if (attach->entrance)
		uv_close((uv_handle_t *)&attach->entrance->poll, on_entrance_closed);
	entrance->poll.data = entrance;
	entrance->attach = attach;
	entrance->fd = fd;
	attach->entrance = entrance;
	(void)uv_poll_start(&entrance->poll, UV_READABLE, on_connection);
	return 0;
}

int attach_start(const struct attach_options *options, const char *path, struct attach **ret_attach,
                 struct reason *reason)
{
	struct attach *attach = calloc(1, sizeof *attach);
	int fd = options->listener_fd, code = 0;

	if (!attach)
		code = reason_set(reason, -ENOMEM, "cannot listen at '%s': not enough memory", path);
	else if (strlen(path) >= sizeof attach->file.path)
		code = reason_set(reason, -ENAMETOOLONG,
		                  "the socket path '%s' is longer than %zu bytes: choose a shorter --runtime-dir",
		                  path, sizeof attach->file.path - 1);
	if (code) {
		if (fd >= 0)
			close(fd);
		free(attach);
		return code;
	}
	strcpy(attach->file.path, path);
	attach->options = *options;
	attach->peer_next = ATTACH_PEER_FIRST;
	code = fd >= 0 ? socket_adopt(attach, fd) : socket_make(attach, &fd);
	if (code && options->listener_fd >= 0)
		close(fd);
	if (!code)
		code = entrance_open(attach, fd);
	if (code) {
		free(attach);
		return reason_set(reason, code, "cannot listen at '%s': %s", path, strerror(-code));
	}
	(void)uv_timer_init(options->loop, &attach->pause);
	attach->pause.data = attach;
	*ret_attach = attach;
	return 0;
}

bool attach_stands(const struct attach *attach)
{
	return socket_file_stands(&attach->file);
}

int attach_renew(struct attach *attach)
{
	int fd, code;

	/* The socket that was handed over may live on, and only our link to it be gone. */
	if (attach->options.listener_fd >= 0 && socket_adopt(attach, attach->options.listener_fd) == 0 &&
	    access(attach->file.path, F_OK) == 0)
		return 0;
	attach->options.listener_fd = -1;
	code = socket_make(attach, &fd);

	return code ? code : entrance_open(attach, fd);
}

static struct attached *peer_find(const struct attach *attach, uint64_t id)
{
	LIST_EACH (peer, &attach->peers, link)
		if (peer->peer.id == id && !peer->closing)
			return peer;
	return NULL;
}

void attach_reply(struct attach *attach, const struct exchange *exchange, const struct reply *reply, const void *body,
                  size_t body_bytes, int fd)
{
	struct attached *peer = peer_find(attach, exchange->peer.id);
	union {
		struct cmsghdr header;
		char bytes[CMSG_SPACE(sizeof fd)];
	} control = { .header = { .cmsg_len = CMSG_LEN(sizeof fd), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS } };
	uint8_t header[4096];
	size_t header_bytes;
	struct iovec parts[2];
	struct msghdr message = { .msg_iov = parts, .msg_iovlen = 2 };

	if (!peer)
		return;
	if (reply_encode(reply, header, sizeof header, &header_bytes, NULL) != 0) {
		peer_close(peer);
		return;
	}
	parts[0] = (struct iovec){ header, header_bytes };
	parts[1] = (struct iovec){ (void *)(uintptr_t)body, body_bytes };
	if (fd >= 0) {
		memcpy(CMSG_DATA(&control.header), &fd, sizeof fd);
		message.msg_control = &control;
		message.msg_controllen = sizeof control;
	}
	if (sendmsg(peer->fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL) < 0)
		peer_close(peer);
}

void attach_stop(struct attach *attach)
{
	if (!attach)
		return;
	attach->closing = true;
	if (!attach->is_given)
		socket_file_remove(&attach->file);
	uv_close((uv_handle_t *)&attach->pause, NULL);
	uv_close((uv_handle_t *)&attach->entrance->poll, on_entrance_closed);
	LIST_EACH (peer, &attach->peers, link)
		peer_close(peer);
}

void attach_finish(struct attach *attach)
{
	free(attach);
}
