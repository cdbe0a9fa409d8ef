/*
 * Waits for the end of the user's own daemon, which first writes its models to disk.
 */
#pragma once

#include <stdbool.h>
#include <sys/types.h>

#include "client/connection/own_daemon.h"

/*
 * Waits until the process has ended. is_renewed: the timeout begins anew whenever the process has written something.
 * STATUS_ETIMEOUT, and -ECANCELED as patience_report.
 */
int daemon_end_wait(const struct own_daemon *own, pid_t pid, int timeout_ms, bool is_renewed);
