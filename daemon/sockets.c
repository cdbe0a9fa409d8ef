/*
 * The transport and the attach socket, and the way from them to the service. See sockets.h.
 */
#include "daemon/sockets.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "daemon/core/config/network.h"
#include "daemon/deadline.h"
#include "daemon/io/attach.h"
#include "daemon/io/common/keeper.h"
#include "daemon/io/http/http.h"
#include "daemon/io/network/transport.h"
#include "daemon/io/threads_check.h"
#include "daemon/peer_access.h"
#include "daemon/threads.h"
#include "daemon/time_now.h"
#include "daemon/timers.h"

enum { TURNS_US = 1000 };

static void on_request(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes,
                       const uint8_t *body, size_t body_bytes)
{
	struct daemon *daemon = context;
	struct instant now = time_now();

	daemon->asked_ms = now.monotonic_ms;
	service_request(daemon->service, &now, exchange, header, header_bytes, body, body_bytes);
}

static bool on_refuse(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes)
{
	return service_refuse(((struct daemon *)context)->service, exchange, header, header_bytes);
}

static uint8_t *on_place(void *context, const struct exchange *exchange, const uint8_t *header, size_t header_bytes,
                         uint64_t body_bytes)
{
	struct daemon *daemon = context;
	struct instant now = time_now();

	return service_body_place(daemon->service, &now, exchange, header, header_bytes, body_bytes);
}

static void on_judged(void *context, const struct peer *peer)
{
	struct daemon *daemon = context;
	struct instant now = time_now();

	service_peer_judged(daemon->service, &now, peer);
}

static void on_gone(void *context, uint64_t peer)
{
	struct daemon *daemon = context;
	struct instant now = time_now();

	service_peer_gone(daemon->service, &now, peer);
}

/* Every client that can connect can cause this warning, any number of times: so the log throttles it. */
static void on_trouble(void *context, const char *text)
{
	struct daemon *daemon = context;
	const struct event event = { .severity = EVENT_WARNING, .text = text, .origin = "network", .step = UINT64_MAX,
	                             .pid = -1 };

	daemon_log_event(&daemon->daemon_log, &event, time_now().monotonic_ms);
}

/* Handles requests by turns, for a millisecond: then the loop takes in others, whose users may be next. */
static void on_turns(uv_check_t *turns_check)
{
	struct daemon *daemon = turns_check->data;
	uint64_t end_us = time_now().monotonic_us + TURNS_US;
	struct turn *turn;

	while (time_now().monotonic_us < end_us && (turn = turns_next(&daemon->turns)))
		turn->take(turn);
	if (daemon->turns.first)
		threads_wake(daemon);
}

static struct transport_options transport_options(struct daemon *daemon)
{
	const struct config *config = daemon->config;

	return (struct transport_options){
		.connection_count_max = (uint32_t)daemon->connection_count_max,
		.socket_mode = (uint32_t)config->socket_mode,
		.handshake_timeout_ms = (uint32_t)config->handshake_timeout_ms,
		.message_timeout_ms = (uint32_t)config->message_timeout_ms,
		.keepalive_ms = (uint32_t)config->settings.keepalive_ms,
		.body_bytes_max = config->settings.body_bytes_max,
		.bodies_bytes_max = config->receiving_bytes_max,
		.reply_bytes_max = config->reply_bytes_max,
		.replies_bytes_max = config->replies_bytes_max,
		.counters = service_counters(daemon->service),
		.shares = service_shares(daemon->service),
		.turns = &daemon->turns,
		.context = daemon,
		.classify = peer_access_classify_peer,
		.judged = on_judged,
		.wake = threads_wake,
		.request = on_request,
		.refuse = on_refuse,
		.say = on_trouble,
		.place = on_place,
		.gone = on_gone,
	};
}

static struct transport_tls tls_of(const struct network_files *network)
{
	return (struct transport_tls){ network->certificate, network->key, network->authority };
}

/* Listens for other hosts. A user's own daemons have the same settings: the second one does without an address that is taken. */
static int network_start(struct daemon *daemon, struct reason *reason)
{
	const struct transport_tls tls = tls_of(daemon->network);
	char url[CONFIG_PATH_BYTES_MAX], text[CONFIG_PATH_BYTES_MAX + sizeof reason->text];

	for (uint32_t i = 0; network_url(daemon->config->listen, i, url, sizeof url); i++) {
		int code = transport_listen(daemon->transport, url, &tls, reason);
		bool does_without = code == -EADDRINUSE && daemon->ends_unused;

		if (code && !does_without)
			return code;
		if (does_without)
			snprintf(daemon->unreachable, sizeof daemon->unreachable,
			         "other hosts cannot reach the daemon, because %.200s is in use: use another port",
			         url);
		if (does_without)
			snprintf(text, sizeof text,
			         "%s; the daemon continues without that address, so other hosts cannot reach this "
			         "daemon there", reason->text);
		else
			snprintf(text, sizeof text, "serves at %s", url);
		daemon_log_say(&daemon->daemon_log, does_without ? EVENT_WARNING : EVENT_NOTICE, text);
	}
	return 0;
}

static int transport_begin(struct daemon *daemon, struct reason *reason)
{
	const struct transport_options options = transport_options(daemon);
	int code = threads_check(transport_thread_count(), reason);

	if (code)
		return code;
	code = transport_start(&options, &daemon->transport);
	return code ? reason_set(reason, code,
	                         "cannot create the threads for sockets: %s. Free some memory, raise the thread "
	                         "limit (ulimit -u), or lower connections-max=", status_text(code)) : 0;
}

static int start(struct daemon *daemon, struct reason *reason)
{
	const struct config *config = daemon->config;
	const struct attach_options attach = {
		.loop = &daemon->loop,
		.connection_count_max = (uint32_t)daemon->connection_count_max,
		.socket_mode = (uint32_t)config->socket_mode,
		.listener_fd = daemon->attach_listener_fd,
		.counters = service_counters(daemon->service),
		.shares = service_shares(daemon->service),
		.turns = &daemon->turns,
		.context = daemon,
		.classify = peer_access_classify,
		.judged = on_judged,
		.request = on_request,
		.gone = on_gone,
	};
	char path[CONFIG_PATH_BYTES_MAX + 32];
	int code;

	snprintf(path, sizeof path, "%s/attach.sock", daemon->runtime.path);
	daemon->attach_listener_fd = -1;
	(void)uv_check_init(&daemon->loop, &daemon->turns_check);
	daemon->turns_check.data = daemon;
	(void)uv_check_start(&daemon->turns_check, on_turns);
	code = attach_start(&attach, path, &daemon->attach, reason);
	if (!code)
		code = transport_begin(daemon, reason);
	snprintf(path, sizeof path, "ipc://%s/emad.sock", daemon->runtime.path);
	if (!code)
		code = transport_listen(daemon->transport, path, NULL, reason);
	return code ? code : network_start(daemon, reason);
}

int sockets_renew(struct daemon *daemon, struct reason *reason)
{
	int code;

	if (!daemon->transport || (attach_stands(daemon->attach) && transport_stands(daemon->transport)))
		return 0;
	code = attach_stands(daemon->attach) ? 0 : attach_renew(daemon->attach);
	if (code)
		return reason_set(reason, code,
		                  "the sockets in '%s' are gone, and cannot be recreated: %s; new clients cannot "
		                  "connect until that is fixed", daemon->runtime.path,
		                  strerror(-code));
	transport_renew(daemon->transport);
	return 1;
}

void sockets_open(struct daemon *daemon)
{
	const struct counters *counters = service_counters(daemon->service);
	char text[CONFIG_PATH_BYTES_MAX + TIMERS_SUMMARY_BYTES_MAX];
	struct instant now = time_now();

	daemon->listening = true;
	daemon->error = service_recovery_error(daemon->service);
	if (daemon->error)
		reason_set(daemon->reason, daemon->error,
		           "%s to recover every model from its checkpoints. The checkpoints are unchanged: %s, and "
		           "restart the daemon",
		           daemon->error == -ENOMEM ? "not enough memory" : "too few file descriptors",
		           daemon->error == -ENOMEM ? "free some memory" : "raise the limit on open files (ulimit "
		                                                           "-Hn, or systemd's LimitNOFILE=)");
	deadline_sockets(true);
	if (!daemon->error)
		daemon->error = start(daemon, daemon->reason);
	deadline_sockets(false);
	if (daemon->error) {
		uv_stop(&daemon->loop);
		return;
	}
	keeper_note_serving();
	snprintf(text, sizeof text, "emad " EMAD_VERSION " serves at ipc://%s/emad.sock: %" PRIu64 " workers, %s kernels, "
	         "at most %.1f GiB of shared memory%s", daemon->runtime.path, daemon->config->worker_count, kernel_best()->name,
	         (double)daemon->config->settings.memory_bytes_max / (double)(UINT64_C(1) << 30), daemon->few_files);
	daemon_log_say_of(&daemon->daemon_log, EVENT_STARTED, EVENT_NOTICE, text);
	service_summary(daemon->service, &now, text, sizeof text);
	daemon_log_ready(&daemon->daemon_log,
	                 counters->models_recovered + counters->models_adopted > 0 ? text : "no models");
}

int sockets_reconfigure(struct daemon *daemon, const struct tokens *before)
{
	const struct transport_options transport = transport_options(daemon);
	int code;

	/* No socket is open yet: sockets_open will use these settings. */
	if (!daemon->transport)
		return 0;
	code = transport_reconfigure(daemon->transport, &transport);
	if (code)
		return code;
	for (uint32_t i = 0; i < before->count; i++)
		if (!tokens_keep(&daemon->network->tokens, &before->items[i]))
			transport_forget(daemon->transport, before->items[i].name);
	transport_classify(daemon->transport);
	attach_reconfigure(daemon->attach, (uint32_t)daemon->connection_count_max);
	attach_classify(daemon->attach);
	return 0;
}

void sockets_classify(struct daemon *daemon)
{
	if (!daemon->transport)
		return;
	transport_classify(daemon->transport);
	attach_classify(daemon->attach);
	if (daemon->http)
		http_judge(daemon->http);
}

int sockets_secure(struct daemon *daemon, const struct network_files *network, struct reason *reason)
{
	const struct transport_tls tls = tls_of(network);

	return transport_secure(daemon->transport, &tls, reason);
}

void sockets_close(struct daemon *daemon, uint32_t timeout_ms)
{
	transport_stop(daemon->transport, timeout_ms);
	daemon->transport = NULL;
	attach_stop(daemon->attach);
}

void sockets_finish(struct daemon *daemon)
{
	attach_finish(daemon->attach);
	if (daemon->attach_listener_fd >= 0)
		close(daemon->attach_listener_fd);
}
