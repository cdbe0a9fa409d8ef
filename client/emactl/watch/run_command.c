/*
 * Runs a command, and waits for its end. See run_command.h.
 */
#include "client/emactl/watch/run_command.h"

#include "client/connection/spawn.h"
#include "client/connection/wait.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

/* Shell scripts use the descriptors below this one for themselves. */
enum { LIFELINE_FD_MIN = 100 };

/*
 * If this program is killed, nobody waits for the command any more. So the command inherits the reading end of a pipe
 * whose other end only this program has, and the kernel sends its group SIGTERM when that one is closed (O_ASYNC).
 */
static int lifeline_open(int ret_ends[2])
{
	int ends[2];

	if (pipe2(ends, O_CLOEXEC) != 0)
		return -errno;
	ret_ends[0] = fcntl(ends[0], F_DUPFD, LIFELINE_FD_MIN);
	ret_ends[1] = ends[1];
	close(ends[0]);
	(void)fcntl(ret_ends[0], F_SETSIG, SIGTERM);
	(void)fcntl(ret_ends[0], F_SETFL, O_ASYNC);
	return 0;
}

/* What the command has left running in the background goes on. */
static void lifeline_close(const int ends[2])
{
	(void)fcntl(ends[0], F_SETFL, 0);
	close(ends[0]);
	close(ends[1]);
}

/* Waits until the command has ended, and passes on the signals that this program gets. */
static void child_wait(pid_t child, const sigset_t *signals, struct command_result *result)
{
	int status = 0;

	for (;;) {
		const int number = sigwaitinfo(signals, NULL);

		if (number < 0 && errno == EINTR)
			continue;
		if (number > 0 && number != SIGCHLD) {
			kill(-child, result->interrupted_by ? SIGKILL : number);
			result->interrupted_by = result->interrupted_by ? result->interrupted_by : number;
		}
		if (waitpid(child, &status, WNOHANG) == child)
			break;
	}
	result->exit_status = WIFEXITED(status) ? WEXITSTATUS(status) : -1;
	result->signal = WIFSIGNALED(status) ? WTERMSIG(status) : 0;
}

int run_command(const char *command, const int outputs[2], struct command_result *ret_result)
{
	const uint64_t started_us = wait_now_us();
	struct command_result result = {0};
	const char *const arguments[] = {"sh", "-c", command, NULL};
	const struct spawn spawn = {"/bin/sh", arguments, .fds = {SPAWN_NULL, outputs[0], outputs[1]}, .fd_count = 3,
				    .scope = SPAWN_GROUP};
	sigset_t signals, before;
	pid_t child;
	int lifeline[2] = {-1, -1}, code = lifeline_open(lifeline);

	if (code)
		return code;
	sigemptyset(&signals);
	sigaddset(&signals, SIGCHLD);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGTERM);
	sigaddset(&signals, SIGHUP);
	signal(SIGCHLD, SIG_DFL);
	sigprocmask(SIG_BLOCK, &signals, &before);
	code = spawn_start(&spawn, &child);
	if (code == 0) {
		(void)fcntl(lifeline[0], F_SETOWN, -child);
		child_wait(child, &signals, &result);
		result.elapsed_us = wait_now_us() - started_us;
		*ret_result = result;
	}
	lifeline_close(lifeline);
	sigprocmask(SIG_SETMASK, &before, NULL);
	return code;
}
