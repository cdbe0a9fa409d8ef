/*
 * Puts a handler in front of the program's, and takes it away again. See interrupt.h.
 */
#include "client/connection/interrupt.h"

#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>

#include "client/connection/wait.h"

static struct watched {
	int number;
	struct sigaction program; /* written only while on_signal is not installed */
	bool is_installed;
	bool was_replaced; /* the program has replaced on_signal, so it may call it or put it back at any time */
} watched[] = {{.number = SIGINT}, {.number = SIGTERM}};

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; /* guards `watched` and watch_count */
static unsigned watch_count;
static _Atomic int64_t latest_ms;

static void on_signal(int number, siginfo_t *info, void *context)
{
	const struct sigaction *program = &watched[number == SIGTERM].program;

	latest_ms = wait_now_ms();
	if (program->sa_flags & SA_SIGINFO)
		program->sa_sigaction(number, info, context);
	else
		program->sa_handler(number);
}

/* Replaces the handler if it is the expected one. The program may change it at any moment, and must win. */
static bool handler_replace(int number, const struct sigaction *expected, const struct sigaction *next)
{
	struct sigaction found;

	if (sigaction(number, next, &found) != 0)
		return false;
	if (found.sa_handler == expected->sa_handler)
		return true;
	(void)sigaction(number, &found, NULL);
	return false;
}

static void handler_install(struct watched *one)
{
	struct sigaction now, ours;

	if (sigaction(one->number, NULL, &now) != 0 || now.sa_handler == SIG_DFL || now.sa_handler == SIG_IGN ||
	    now.sa_sigaction == on_signal)
		return;
	if (one->was_replaced && now.sa_handler != one->program.sa_handler)
		return;
	one->program = ours = now;
	ours.sa_sigaction = on_signal;
	ours.sa_flags |= SA_SIGINFO;
	one->is_installed = handler_replace(one->number, &now, &ours);
}

static void handler_remove(struct watched *one)
{
	const struct sigaction ours = {.sa_sigaction = on_signal};

	if (one->is_installed && !handler_replace(one->number, &ours, &one->program))
		one->was_replaced = true;
	one->is_installed = false;
}

void interrupt_watch_begin(void)
{
	pthread_mutex_lock(&lock);
	if (watch_count++ == 0) {
		handler_install(&watched[0]);
		handler_install(&watched[1]);
	}
	pthread_mutex_unlock(&lock);
}

void interrupt_watch_end(void)
{
	pthread_mutex_lock(&lock);
	if (--watch_count == 0) {
		handler_remove(&watched[0]);
		handler_remove(&watched[1]);
	}
	pthread_mutex_unlock(&lock);
}

int64_t interrupt_latest_ms(void)
{
	return latest_ms;
}
