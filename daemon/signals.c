/*
 * Handlers, masks, and the alarm at the end. See signals.h.
 */
#include "daemon/signals.h"

#include <signal.h>
#include <stdio.h>
#include <string.h>

#include "daemon/deadline.h"
#include "daemon/io/store/files.h"
#include "daemon/io/users_file.h"
#include "daemon/reload.h"
#include "daemon/time_now.h"
#include "daemon/timers.h"

enum {
	CLOSE_MS_MAX = 2000,
	HURRIED_CLOSE_MS_MAX = 200, /* after a second signal */
};

/* What batch systems send to all processes of a job some time before they end it. Each would kill us. */
static const int WARNINGS[SIGNALS_WARNING_COUNT] = { SIGUSR1, SIGUSR2, SIGXCPU };

static void on_ending(uv_signal_t *handle, int number)
{
	struct daemon *daemon = handle->data;
	struct instant now = time_now();

	(void)number;
	if (daemon->stopping) {
		daemon->hurried = true;
		uv_stop(&daemon->loop);
		return;
	}
	daemon->stopping = true;
	users_file_end(daemon->users_fd);
	systemd_stopping(daemon->notifier);
	daemon_log_say_of(&daemon->daemon_log, EVENT_STOPPING, EVENT_NOTICE,
	                  "stopping: rejecting new work, applying queued pushes");
	timers_drain(daemon);
	if (daemon->files)
		files_drain(daemon->files);
	service_stop(daemon->service, &now);
}

static void on_hangup(uv_signal_t *handle, int number)
{
	struct daemon *daemon = handle->data;

	(void)number;
	if (!daemon->stopping)
		reload_run(daemon);
}

static void on_warning(uv_signal_t *handle, int number)
{
	struct daemon *daemon = handle->data;
	struct instant now = time_now();
	char text[160];

	if (daemon->stopping)
		return;
	snprintf(text, sizeof text, "SIG%s: %s", sigabbrev_np(number),
	         daemon->files ? "the job may be preempted soon, writing a checkpoint of every model"
	                       : "the job may be preempted soon, and without a state directory (--state-dir) the averages are lost when "
	                       "this daemon exits");
	/* SIGXCPU comes every second until the end, so the log may leave this line out. */
	daemon_log_event(&daemon->daemon_log, &(struct event){ .severity = EVENT_WARNING, .text = text, .origin = "signals",
	                                                       .step = UINT64_MAX, .pid = -1 }, now.monotonic_ms);
	service_checkpoint(daemon->service, &now);
}

void signals_init(struct daemon *daemon)
{
	for (int i = 0; i < SIGNALS_WARNING_COUNT; i++) {
		(void)uv_signal_init(&daemon->loop, &daemon->warnings[i]);
		daemon->warnings[i].data = daemon;
	}
	(void)uv_signal_init(&daemon->loop, &daemon->terminate);
	(void)uv_signal_init(&daemon->loop, &daemon->interrupt);
	(void)uv_signal_init(&daemon->loop, &daemon->hangup);
	daemon->terminate.data = daemon;
	daemon->interrupt.data = daemon;
	daemon->hangup.data = daemon;
}

void signals_start(struct daemon *daemon)
{
	(void)uv_signal_start(&daemon->terminate, on_ending, SIGTERM);
	(void)uv_signal_start(&daemon->interrupt, on_ending, SIGINT);
	(void)uv_signal_start(&daemon->hangup, on_hangup, SIGHUP);
	for (int i = 0; i < SIGNALS_WARNING_COUNT; i++)
		(void)uv_signal_start(&daemon->warnings[i], on_warning, WARNINGS[i]);
}

static void mask(int how)
{
	sigset_t signals;

	sigemptyset(&signals);
	sigaddset(&signals, SIGTERM);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGHUP);
	for (int i = 0; i < SIGNALS_WARNING_COUNT; i++)
		sigaddset(&signals, WARNINGS[i]);
	pthread_sigmask(how, &signals, NULL);
}

void signals_block(void)
{
	mask(SIG_BLOCK);
}

void signals_unblock(void)
{
	mask(SIG_UNBLOCK);
}

void signals_limit_end(struct daemon *daemon)
{
	/* These signals mean nothing any more. They must be ignored, because signals_unblock lets them in again. */
	(void)uv_signal_stop(&daemon->hangup);
	(void)signal(SIGHUP, SIG_IGN);
	for (int i = 0; i < SIGNALS_WARNING_COUNT; i++) {
		(void)uv_signal_stop(&daemon->warnings[i]);
		(void)signal(WARNINGS[i], SIG_IGN);
	}
	(void)uv_signal_stop(&daemon->terminate);
	(void)uv_signal_stop(&daemon->interrupt);
	deadline_end(daemon->error, daemon->hurried);
	systemd_extend(daemon->notifier, deadline_end_ms() + 1000);
	signals_unblock();
}

uint32_t signals_close_ms(const struct daemon *daemon)
{
	return daemon->hurried ? HURRIED_CLOSE_MS_MAX : CLOSE_MS_MAX;
}
