/*
 * Runs a command, and waits for its end. See run_command.h.
 */
#include "client/emactl/watch/run_command.h"

#include "client/connection/wait.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum { EXIT_NO_SHELL = 127 };

/* Runs in the child, between fork and exec: only calls that are safe in a program with threads. */
static void child_become(const char *command, const int outputs[2], const sigset_t *mask, pid_t parent)
{
	const int nothing = open("/dev/null", O_RDONLY);

	setpgid(0, 0);
	/* If this program is killed, nobody waits for the command any more, so the kernel ends it. */
	prctl(PR_SET_PDEATHSIG, SIGTERM);
	if (getppid() != parent)
		_exit(EXIT_NO_SHELL);
	signal(SIGPIPE, SIG_DFL);
	if (nothing >= 0)
		dup2(nothing, STDIN_FILENO);
	dup2(outputs[0], STDOUT_FILENO);
	dup2(outputs[1], STDERR_FILENO);
	sigprocmask(SIG_SETMASK, mask, NULL);
	execl("/bin/sh", "sh", "-c", command, (char *)NULL);
	_exit(EXIT_NO_SHELL);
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
	const pid_t self = getpid();
	sigset_t signals, before;
	pid_t child;

	sigemptyset(&signals);
	sigaddset(&signals, SIGCHLD);
	sigaddset(&signals, SIGINT);
	sigaddset(&signals, SIGTERM);
	sigaddset(&signals, SIGHUP);
	signal(SIGCHLD, SIG_DFL);
	sigprocmask(SIG_BLOCK, &signals, &before);
	child = fork();
	if (child == 0)
		child_become(command, outputs, &before, self);
	if (child < 0) {
		const int error = errno;

		sigprocmask(SIG_SETMASK, &before, NULL);
		return -error;
	}
	/* The child does this, too, because either process may be first. */
	setpgid(child, child);
	child_wait(child, &signals, &result);
	sigprocmask(SIG_SETMASK, &before, NULL);
	result.elapsed_us = wait_now_us() - started_us;
	*ret_result = result;
	return 0;
}
