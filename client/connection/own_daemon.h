/*
 * The user's own daemon, for hosts without a system daemon: where it is, and which processes use it.
 *
 * There is one daemon for each state directory, so that all processes that mean the same averages share it. Each process holds a
 * lock (proto/wire/users_file.h) until it ends. After the last process the daemon ends, too.
 */
#pragma once

#include <limits.h>
#include <stdbool.h>
#include <sys/types.h>

#include "proto/wire/status.h"

struct own_daemon {
	char state_dir[PATH_MAX]; /* EMAD_STATE_DIR, else $XDG_STATE_HOME/emad, else ~/.local/state/emad */
	char runtime_dir[96]; /* for its sockets: a folder in /tmp; where that cannot be written to, in TMPDIR or XDG_RUNTIME_DIR */
	char socket_path[108];
};

/* The url that the user has named: the one that is given, else EMAD_SOCKET, else NULL. */
const char *daemon_url_named(const char *url);

/*
 * The url if the user has named none: the system's daemon if it admits this user, else the user's own if that serves, else the
 * system's. The result may point into ret_own.
 */
const char *daemon_url_found(struct own_daemon *ret_own);

/* Whether there is a system daemon, or one that is restarting; and whether this user may connect to it. */
bool system_daemon_is_there(void);
bool system_daemon_admits(void);

/* Whether there is a system daemon. Waits at most two seconds for one that is restarting. */
bool system_daemon_comes(void);

/* Finds where the user's own daemon is, or would be. STATUS_EARGUMENT: nothing says where it would keep its averages. */
int own_daemon_find(struct own_daemon *ret_own, struct reason *reason);

/* Whether the daemon has run before, so that there may be averages. */
bool own_daemon_has_run(const struct own_daemon *own);

/* Whether the daemon has opened its socket. */
bool own_daemon_serves(const struct own_daemon *own);

/*
 * Notes that this process uses the daemon until the process ends. Before that the daemon does not end by itself; stays: nor does
 * it afterwards. -EAGAIN: the daemon is ending already. -errno with a sentence.
 */
int own_daemon_use(const struct own_daemon *own, bool stays, struct reason *reason);

/* Makes this process the daemon, also after exec. STATUS_EAWAY with a sentence: another process is. -errno. */
int own_daemon_be(const struct own_daemon *own, struct reason *reason);

/* Notes that this process no longer uses the daemon. Returns whether it was the last one. */
bool own_daemon_leave(const struct own_daemon *own);

/* The daemon's process, while it starts, serves or ends. 0: there is none; -1: it is in another container. */
pid_t own_daemon_pid(const struct own_daemon *own);
