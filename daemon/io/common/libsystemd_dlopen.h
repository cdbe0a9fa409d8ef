/*
 * Stands in for <systemd/sd-daemon.h> and <systemd/sd-journal.h> in builds that do not link libsystemd (`make SYSTEMD=dlopen`): the
 * wheel, which must also start on hosts without the library, and builds that lack its headers. The names are function pointers that
 * libsystemd_load() fills in. Only daemon/io/systemd.c includes this file.
 */
#pragma once

#include <dlfcn.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>
#include <sys/uio.h>

enum { SD_LISTEN_FDS_START = 3 };

static int (*sd_is_socket)(int fd, int family, int type, int listening);
static int (*sd_journal_sendv)(const struct iovec *fields, int count);
static int (*sd_listen_fds_with_names)(int unset_environment, char ***names);
static int (*sd_notify)(int unset_environment, const char *state);
static int (*sd_pid_notify_with_fds)(pid_t pid, int unset_environment, const char *state, const int *fds, unsigned count);
static int (*sd_watchdog_enabled)(int unset_environment, uint64_t *timeout_us);

static bool libsystemd_is_loaded;

static void libsystemd_load_once(void)
{
	void *library = dlopen("libsystemd.so.0", RTLD_NOW | RTLD_LOCAL);

	if (!library)
		return;
#define RESOLVE(name) (name = dlsym(library, #name))
	libsystemd_is_loaded = RESOLVE(sd_is_socket) && RESOLVE(sd_journal_sendv) && RESOLVE(sd_listen_fds_with_names) &&
	                       RESOLVE(sd_notify) && RESOLVE(sd_pid_notify_with_fds) && RESOLVE(sd_watchdog_enabled);
#undef RESOLVE
}

/* Whether the functions above can be called. Any thread. */
static bool libsystemd_load(void)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;

	pthread_once(&once, libsystemd_load_once);
	return libsystemd_is_loaded;
}
