/*
 * Wraps posix_spawnp(3). See spawn.h.
 */
#include "client/connection/spawn.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <spawn.h>
#include <unistd.h>

static void attributes_init(posix_spawnattr_t *attributes, enum spawn_scope scope)
{
	static const short FLAGS[] = {[SPAWN_GROUP] = POSIX_SPAWN_SETPGROUP, [SPAWN_SESSION] = POSIX_SPAWN_SETSID};
	sigset_t signals;

	posix_spawnattr_init(attributes);
	sigemptyset(&signals);
	posix_spawnattr_setsigmask(attributes, &signals);
	if (scope == SPAWN_SESSION)
		sigfillset(&signals);
	sigaddset(&signals, SIGPIPE);
	posix_spawnattr_setsigdefault(attributes, &signals);
	posix_spawnattr_setflags(attributes, (short)(POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSIGDEF | FLAGS[scope]));
}

int spawn_start(const struct spawn *spawn, pid_t *ret_pid)
{
	posix_spawn_file_actions_t actions;
	posix_spawnattr_t attributes;
	int copies[SPAWN_FD_COUNT_MAX], copy_count = 0, error = 0;

	attributes_init(&attributes, spawn->scope);
	posix_spawn_file_actions_init(&actions);
	for (int fd = 0; fd < spawn->fd_count && !error; fd++) {
		if (spawn->fds[fd] == SPAWN_NULL) {
			error = posix_spawn_file_actions_addopen(&actions, fd, "/dev/null", O_RDWR, 0);
			continue;
		}
		/* A copy above the targets cannot be overwritten before its turn. */
		const int copy = fcntl(spawn->fds[fd], F_DUPFD_CLOEXEC, spawn->fd_count);

		error = copy < 0 ? errno : posix_spawn_file_actions_adddup2(&actions, copy, fd);
		if (copy >= 0)
			copies[copy_count++] = copy;
	}
	if (!error && spawn->scope == SPAWN_SESSION)
		error = posix_spawn_file_actions_addclosefrom_np(&actions, spawn->fd_count);
	if (!error)
		error = posix_spawnp(ret_pid, spawn->program, &actions, &attributes, (char *const *)spawn->arguments,
				     spawn->environment ? spawn->environment : environ);
	while (copy_count > 0)
		close(copies[--copy_count]);
	posix_spawn_file_actions_destroy(&actions);
	posix_spawnattr_destroy(&attributes);
	return -error;
}
