/*
 * Starts other programs. It does not fork, because the caller may be a trainer with threads and a large address space.
 */
#pragma once

#include <sys/types.h>

enum { SPAWN_FD_COUNT_MAX = 5, SPAWN_NULL = -1 };

enum spawn_scope {
	SPAWN_CHILD,
	SPAWN_GROUP,   /* The program leads a process group of its own. */
	SPAWN_SESSION, /* It gets no Ctrl-C, and inherits neither ignored signals nor further descriptors. */
};

struct spawn {
	const char *program; /* a path, or a name that is searched in PATH */
	const char *const *arguments;
	char *const *environment;    /* NULL: the caller's */
	int fds[SPAWN_FD_COUNT_MAX]; /* These become the program's descriptors 0, 1 and so on. SPAWN_NULL: /dev/null */
	int fd_count;
	enum spawn_scope scope;
};

/* Starts a program with no signal blocked. The caller waits for it. Returns 0 or a negative errno. */
int spawn_start(const struct spawn *spawn, pid_t *ret_pid);
