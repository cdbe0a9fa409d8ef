/*
 * systemd integration, through libsystemd: inherited sockets, the fd store, readiness, status, the watchdog and the journal. Without
 * a service manager all of it does nothing.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"

/* Whether a service manager expects to hear from a daemon that loads libsystemd at run time, and cannot find it. */
bool systemd_lacks_library(void);

/* The descriptors that the service manager passed: listening sockets, and what the previous daemon put into the fd store. */
struct systemd_handed {
	uint32_t count;
	struct systemd_descriptor {
		char *name; /* owned */
		int fd;     /* owned; -1: the caller has taken it */
	} *descriptors; /* owned */
};

/* Takes all passed descriptors. Call it once, before there are threads. -ENOMEM, or another -errno if LISTEN_FDS is wrong. */
int systemd_handed_take(struct systemd_handed *ret_handed);

/* Closes the descriptors that were not taken. */
void systemd_handed_finish(struct systemd_handed *handed);

/* Takes a listening socket of that name and type (SOCK_SEQPACKET); -1: there is none left. */
int systemd_listener(struct systemd_handed *handed, const char *name, int type);

/* Whether the daemon runs under systemd, which would keep no descriptor. Call it before any is stored. */
bool systemd_lacks_store(void);

/* How many segments systemd could pass to the next daemon; UINT64_MAX: there is no fd store. */
uint64_t systemd_stored_count_max(void);

/*
 * systemd_store puts a segment into the fd store, from which the next process of this service inherits it. -EXFULL: the
 * store is full; -errno. systemd_unstore removes it, so that its memory is freed when the daemon closes it. Any thread;
 * both block on the service manager. name: "emad-" and 16 hexadecimal digits.
 */
int systemd_store(const char *name, int fd);
void systemd_unstore(const char *name);

/* Reports that startup is complete. Blocks until the notice is queued. */
void systemd_ready(const char *status);

/*
 * sd_notify(3) blocks while the service manager's queue is full, which the event loop must never do. The notifier is a thread that
 * sends the notices below. Only the latest of each kind stays pending. All functions accept a NULL notifier.
 */
struct systemd_notifier;

/* Returns NULL in *ret_notifier if there is no service manager to notify. -ENOMEM, -EAGAIN. */
int systemd_notifier_start(struct systemd_notifier **ret_notifier);

/* Sends what is pending and frees the notifier. If the service manager does not read, the thread is left until the process exits. */
void systemd_notifier_stop(struct systemd_notifier *notifier);

/* Sets the line that `systemctl status` shows. */
void systemd_status(struct systemd_notifier *notifier, const char *status);

void systemd_reloading(struct systemd_notifier *notifier);
void systemd_reloaded(struct systemd_notifier *notifier, const char *status);
void systemd_stopping(struct systemd_notifier *notifier);

/* Extends the unit's start or stop timeout to this long from now. */
void systemd_extend(struct systemd_notifier *notifier, uint64_t timeout_ms);

/* Sends the watchdog's keep-alive ping. */
void systemd_alive(struct systemd_notifier *notifier);

/* The unit's WatchdogSec=; 0: the watchdog is off. */
uint64_t systemd_watchdog_ms(void);

/* Whether standard error is connected to the journal, so that events should be sent there with their fields. */
bool systemd_has_journal(void);

/*
 * Writes an event to the journal: MESSAGE, PRIORITY, and where known MESSAGE_ID (event.h), EMAD_MODEL, EMAD_STEP, EMAD_CLIENT_PID and
 * EMAD_ERROR. Call it only if systemd_has_journal().
 */
void systemd_journal(const struct event *event);
