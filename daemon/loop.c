/*
 * Sets up the event loop, and does before it sleeps what each callback would have to do at its end. See loop.h.
 */
#include "daemon/loop.h"

#include "daemon/io/workers.h"
#include "daemon/peer_access.h"
#include "daemon/signals.h"
#include "daemon/sockets.h"
#include "daemon/threads.h"
#include "daemon/timers.h"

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
	if (!daemon->stopping && !daemon->listening && !service_recovering(daemon->service))
		sockets_open(daemon);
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
	(void)uv_prepare_start(&daemon->sleep, on_sleep);
}
