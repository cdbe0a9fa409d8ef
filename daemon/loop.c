/*
 * Sets up the event loop, and does before it sleeps what each callback would have to do at its end. See loop.h.
 */
#include "daemon/loop.h"

#include "daemon/io/common/keeper.h"
#include "daemon/io/workers.h"
#include "daemon/peer_access.h"
#include "daemon/signals.h"
#include "daemon/sockets.h"
#include "daemon/threads.h"
#include "daemon/time_now.h"
#include "daemon/timers.h"

/* Lends the workers the idle CPUs while a trainer waits for them. */
static void workers_adjust(struct daemon *daemon)
{
	const uint32_t least = (uint32_t)daemon->config->worker_count,
		       most = (uint32_t)daemon->config->worker_count_max;
	struct instant now;
	uint32_t count = 0;

	if (most <= least)
		return;
	now = time_now();
	if (service_delays_training(daemon->service, &now))
		count = idle_cpus_count(&daemon->idle_cpus, now.monotonic_us);
	/* If no more threads can be made, those that exist do the work. */
	(void)workers_allow(daemon->workers, count < least ? least : count < most ? count : most);
}

void loop_serve(struct daemon *daemon)
{
	if (daemon->stopping || daemon->listening || service_recovering(daemon->service))
		return;
	if (!keeper_gives_up()) {
		sockets_open(daemon);
		return;
	}
	daemon_log_say(&daemon->daemon_log, EVENT_WARNING,
		       "the daemon fails again and again, so this one only writes the EMAs to disk");
	signals_stop(daemon);
}

static void on_sleep(uv_prepare_t *sleep)
{
	struct daemon *daemon = sleep->data;

	if (daemon->groups_changed)
		sockets_classify(daemon);
	daemon->groups_changed = false;
	timers_set_due(daemon);
	daemon->ends_idle = daemon->stopping && service_idle(daemon->service);
	if (daemon->ends_idle)
		uv_stop(&daemon->loop);
	loop_serve(daemon);
	workers_adjust(daemon);
	workers_help(daemon->workers);
}

int loop_init(struct daemon *daemon)
{
	int code = uv_loop_init(&daemon->loop);

	if (code)
		return code;
	code = threads_init(daemon);
	if (code) {
		(void)uv_loop_close(&daemon->loop);
		return code;
	}
	(void)uv_prepare_init(&daemon->loop, &daemon->sleep);
	daemon->sleep.data = daemon;
	timers_init(daemon);
	signals_init(daemon);
	peer_access_init(daemon);
	return 0;
}

void loop_start(struct daemon *daemon)
{
	idle_cpus_init(&daemon->idle_cpus, time_now().monotonic_us);
	(void)uv_prepare_start(&daemon->sleep, on_sleep);
}
