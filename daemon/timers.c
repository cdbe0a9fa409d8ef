/*
 * Timers. See timers.h.
 */
#include "daemon/timers.h"

#include "daemon/io/http/http.h"
#include "daemon/io/workers.h"
#include "daemon/time_now.h"

enum {
	STATUS_EVERY_MS = 5000,
	RECOVER_MS_MORE = 60000, /* so much time the daemon asks for at every status while it recovers models */
	CHECKPOINT_MS_MAX =
		60000, /* for last checkpoints that make no progress, after the time to apply accepted snapshots */
	EXTEND_EVERY_MS = 1000, /* how often an ending daemon tells the service manager that it goes on */
	EXTEND_MS = 10000,      /* how much time it asks for each time */
};

static void on_due(uv_timer_t *timer)
{
	struct daemon *daemon = timer->data;
	struct instant now = time_now();

	service_tick(daemon->service, &now);
}

void timers_set_due(struct daemon *daemon)
{
	struct instant now = time_now();
	uint64_t due_ms = service_due_ms(daemon->service);

	if (due_ms == UINT64_MAX)
		uv_timer_stop(&daemon->due);
	else
		/* Never 0: libuv would call on_due again and again, and nothing else, as long as something is due. */
		uv_timer_start(&daemon->due, on_due, due_ms > now.monotonic_ms ? due_ms - now.monotonic_ms : 1, 0);
}

static void on_status(uv_timer_t *timer)
{
	struct daemon *daemon = timer->data;
	struct instant now = time_now();
	char text[TIMERS_SUMMARY_BYTES_MAX];

	if (service_recovering(daemon->service))
		systemd_extend(daemon->notifier, RECOVER_MS_MORE);
	service_sweep(daemon->service, &now);
	service_summary(daemon->service, &now, text, sizeof text);
	systemd_status(daemon->notifier, text);
	if (daemon->http)
		http_sweep(daemon->http);
	daemon_log_say_left_out(&daemon->daemon_log, now.monotonic_ms);
}

/*
 * Asks all workers for a sign of life. When the loop has every worker's, it gives the service manager the daemon's. So a thread that hangs
 * is found out, and one that only waits for a processor has half the watchdog's time to get it.
 */
static void on_watchdog(uv_timer_t *timer)
{
	struct daemon *daemon = timer->data;

	workers_pulse_begin(daemon->workers);
}

static void on_drain(uv_timer_t *timer)
{
	struct daemon *daemon = timer->data;
	const uint64_t now_ms = time_now().monotonic_ms, disk_bytes = service_disk_bytes(daemon->service);
	const uint64_t progress = service_update_progress(daemon->service);
	uint64_t since_ms;

	/* An update of a large model may take longer than the timeout, and the last checkpoint comes after it. */
	if (progress != daemon->drain_progress)
		daemon->drain_due_ms = now_ms + daemon->config->stop_timeout_ms;
	daemon->drain_progress = progress;
	if (disk_bytes != daemon->drain_disk_bytes)
		daemon->drain_moved_ms = now_ms;
	daemon->drain_disk_bytes = disk_bytes;
	since_ms = daemon->drain_moved_ms > daemon->drain_due_ms ? daemon->drain_moved_ms : daemon->drain_due_ms;
	/* A second signal ends this wait at once. */
	if (now_ms < daemon->drain_due_ms ||
	    (service_checkpointing(daemon->service) && now_ms < since_ms + CHECKPOINT_MS_MAX)) {
		systemd_extend(daemon->notifier, EXTEND_MS);
		return;
	}
	daemon_log_say(&daemon->daemon_log, EVENT_WARNING,
	               "the latest updates may be lost, because stop-timeout= expired before the daemon had applied "
	               "and saved them. Raise stop-timeout= in emad.conf");
	uv_stop(&daemon->loop);
}

void timers_init(struct daemon *daemon)
{
	(void)uv_timer_init(&daemon->loop, &daemon->due);
	(void)uv_timer_init(&daemon->loop, &daemon->status);
	(void)uv_timer_init(&daemon->loop, &daemon->drain);
	(void)uv_timer_init(&daemon->loop, &daemon->watchdog);
	daemon->due.data = daemon;
	daemon->status.data = daemon;
	daemon->drain.data = daemon;
	daemon->watchdog.data = daemon;
}

void timers_start(struct daemon *daemon)
{
	uint64_t watchdog_ms = systemd_watchdog_ms();

	(void)uv_timer_start(&daemon->status, on_status, STATUS_EVERY_MS, STATUS_EVERY_MS);
	if (watchdog_ms > 1)
		(void)uv_timer_start(&daemon->watchdog, on_watchdog, 0, watchdog_ms / 2);
}

void timers_drain(struct daemon *daemon)
{
	daemon->drain_due_ms = time_now().monotonic_ms + daemon->config->stop_timeout_ms;
	(void)uv_timer_start(&daemon->drain, on_drain, 0, EXTEND_EVERY_MS);
}
