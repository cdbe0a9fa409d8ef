/*
 * See upkeep.h.
 */
#include "daemon/upkeep.h"

#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "daemon/daemon.h"
#include "daemon/io/http/http.h"
#include "daemon/io/log_file.h"
#include "daemon/sockets.h"
#include "daemon/time_now.h"
#include "proto/system/user_directory.h"

enum {
	EVERY_MS = 2000,
	PER_USER_EVERY_MS = 250, /* a client that finds no files meanwhile starts a second daemon */
};

static void on_page(uv_poll_t *poll, int status, int events)
{
	struct daemon *daemon = poll->data;
	const int fd = accept4(daemon->upkeep.page_fd, NULL, NULL, SOCK_CLOEXEC | SOCK_NONBLOCK);

	(void)status;
	(void)events;
	if (fd >= 0)
		http_connection_add(daemon->http, fd);
}

static void on_page_closed(uv_handle_t *handle)
{
	struct upkeep *upkeep = &((struct daemon *)handle->data)->upkeep;

	close(upkeep->page_fd);
	upkeep->page_fd = -1;
}

/* Whether the first address of HTTP is the socket for `emactl page`, and its file is gone. */
static bool page_is_removed(const struct daemon *daemon)
{
	char name[HTTP_NAME_BYTES_MAX];
	bool is_loopback;

	return daemon->users.fd >= 0 && daemon->http && http_name(daemon->http, 0, name, &is_loopback) &&
	       strcmp(basename(name), USER_DIRECTORY_PAGE) == 0 && access(name, F_OK) != 0;
}

/* libmicrohttpd cannot change the socket that it listens at, so the loop accepts the connections of the new one. */
static void page_renew(struct daemon *daemon)
{
	struct upkeep *upkeep = &daemon->upkeep;

	if (!page_is_removed(daemon))
		return;
	if (upkeep->page_fd >= 0) {
		/* The next round finds the handle closed. */
		if (!uv_is_closing((uv_handle_t *)&upkeep->page))
			uv_close((uv_handle_t *)&upkeep->page, on_page_closed);
		return;
	}
	upkeep->page_fd = user_directory_page_listen(daemon->runtime.path);
	if (upkeep->page_fd < 0)
		return;
	upkeep->page.data = daemon;
	if (uv_poll_init(&daemon->loop, &upkeep->page, upkeep->page_fd) == 0)
		(void)uv_poll_start(&upkeep->page, UV_READABLE, on_page);
	else
		on_page_closed((uv_handle_t *)&upkeep->page);
}

static void mount_note_renew(const struct daemon *daemon)
{
	char noted[PATH_MAX];

	if (daemon->upkeep.mount_point[0] && !filesystem_recall(daemon->runtime.path, daemon->state_dir, noted))
		filesystem_remember(daemon->runtime.path, daemon->state_dir, daemon->upkeep.mount_point);
}

/* 1: files were missing by which clients find the daemon; 0: none were; -errno. */
static int renew(struct daemon *daemon, struct reason *reason)
{
	int users, sockets, code = runtime_renew(&daemon->runtime, reason);

	if (code)
		return code;
	log_file_renew();
	users = users_file_renew(&daemon->users, reason);
	if (users < 0)
		return users;
	sockets = sockets_renew(daemon, reason);
	if (sockets < 0)
		return sockets;
	page_renew(daemon);
	mount_note_renew(daemon);
	user_directory_touch(daemon->runtime.path);
	return users || sockets;
}

static void on_round(uv_timer_t *timer)
{
	struct daemon *daemon = timer->data;
	struct reason reason = {""};
	const struct event event = {
		.severity = EVENT_WARNING, .text = reason.text, .origin = "sockets", .step = UINT64_MAX, .pid = -1};
	const int code = daemon->stopping ? 0 : renew(daemon, &reason);
	const bool is_new_failure = code < 0 && strcmp(reason.text, daemon->upkeep.failure.text) != 0;

	daemon->upkeep.failure = reason;
	if (code > 0)
		reason_set(&reason, 0,
			   "files or sockets were removed from '%s', perhaps by a cleaner of temporary files: "
			   "recreating them",
			   daemon->runtime.path);
	if (code > 0 || is_new_failure)
		daemon_log_event(&daemon->daemon_log, &event, time_now().monotonic_ms);
}

void upkeep_start(struct daemon *daemon)
{
	struct upkeep *upkeep = &daemon->upkeep;
	const uint64_t every_ms = daemon->users.fd >= 0 ? PER_USER_EVERY_MS : EVERY_MS;

	(void)filesystem_recall(daemon->runtime.path, daemon->state_dir, upkeep->mount_point);
	(void)uv_timer_init(&daemon->loop, &upkeep->timer);
	upkeep->timer.data = daemon;
	(void)uv_timer_start(&upkeep->timer, on_round, 0, every_ms);
}

void upkeep_finish(struct daemon *daemon)
{
	if (daemon->upkeep.page_fd >= 0)
		close(daemon->upkeep.page_fd);
}
