/*
 * Sets an alarm that ends the process, and says why. See deadline.h.
 */
#include "daemon/deadline.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <sysexits.h>
#include <unistd.h>

enum {
	/* A busy disk or a network file system takes seconds to make the file of a socket, and to remove it. */
	START_SECONDS_MAX = 60,
	END_SECONDS_MAX = 10,
	HURRIED_END_SECONDS_MAX = 1,
};

static void on_end_overdue(int number)
{
	(void)number;
	_exit(EXIT_SUCCESS);
}

static void on_unsaved_overdue(int number)
{
	static const char text[] = "emad: stopped without a final checkpoint of some models: the latest updates may "
	                           "be missing on disk; check the earlier messages for disk errors\n";

	(void)number;
	(void)!write(STDERR_FILENO, text, sizeof text - 1);
	_exit(EX_IOERR);
}

/* Ends the process when the end of a failed start takes too long. */
static void on_failure_overdue(int number)
{
	static const char text[] = "emad: exiting because it is stuck, probably for lack of memory or threads. Free "
	                           "some memory, or raise the thread limit (ulimit -u)\n";

	(void)number;
	(void)!write(STDERR_FILENO, text, sizeof text - 1);
	_exit(EX_OSERR);
}

static void alarm_set(unsigned seconds)
{
	struct sigaction overdue = { .sa_handler = on_failure_overdue };

	(void)sigaction(SIGALRM, &overdue, NULL);
	(void)alarm(seconds);
}

static void on_end_hurried(int number)
{
	(void)number;
	(void)alarm(HURRIED_END_SECONDS_MAX);
}

void deadline_failure(void)
{
	alarm_set(START_SECONDS_MAX);
}

void deadline_sockets(bool begins)
{
	alarm_set(begins ? START_SECONDS_MAX : 0);
}

void deadline_end(int error, bool hurried)
{
	struct sigaction overdue = { .sa_handler = !error ? on_end_overdue : error == -EIO ? on_unsaved_overdue : on_failure_overdue };
	struct sigaction hurry = { .sa_handler = on_end_hurried };

	(void)sigaction(SIGALRM, &overdue, NULL);
	(void)sigaction(SIGTERM, &hurry, NULL);
	(void)sigaction(SIGINT, &hurry, NULL);
	(void)alarm(hurried ? HURRIED_END_SECONDS_MAX : END_SECONDS_MAX);
}

uint32_t deadline_end_ms(void)
{
	return END_SECONDS_MAX * 1000;
}
