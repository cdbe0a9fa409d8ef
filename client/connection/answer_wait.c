/*
 * Polls in ticks, and keeps each thread's hook. See answer_wait.h.
 */
#include "client/connection/answer_wait.h"

#include <errno.h>
#include <stddef.h>

#include "client/connection/interrupt.h"
#include "client/connection/wait.h"

static _Thread_local struct {
	bool may_watch, is_watching;
	answer_tick_hook *on_tick;
	void *context;
} current;

void answer_wait_begin(bool watches_signals)
{
	current.may_watch = watches_signals;
}

void answer_wait_end(void)
{
	if (current.is_watching)
		interrupt_watch_end();
	current.may_watch = current.is_watching = false;
}

void answer_wait_hook(answer_tick_hook *on_tick, void *context)
{
	current.on_tick = on_tick;
	current.context = context;
}

bool answer_wait_tick(void)
{
	answer_tick_hook *on_tick = current.on_tick;
	void *context = current.context;
	bool goes_on;

	if (current.may_watch && !current.is_watching) {
		interrupt_watch_begin();
		current.is_watching = true;
	}
	if (!on_tick)
		return true;
	answer_wait_hook(NULL, NULL);
	goes_on = on_tick(context);
	answer_wait_hook(on_tick, context);
	return goes_on;
}

int answer_wait_poll(struct pollfd *awaited, int64_t deadline_ms)
{
	for (int64_t tick_ms = wait_deadline(ANSWER_TICK_MS);;) {
		const int left_ms = wait_left_ms(tick_ms < deadline_ms ? tick_ms : deadline_ms);
		const int count = poll(awaited, 1, left_ms > 0 ? left_ms : 1);

		if (count > 0 || (count < 0 && errno != EINTR))
			return count;
		if (count < 0)
			continue;
		if (wait_left_ms(deadline_ms) == 0 || !answer_wait_tick())
			return 0;
		tick_ms = wait_deadline(ANSWER_TICK_MS);
	}
}
