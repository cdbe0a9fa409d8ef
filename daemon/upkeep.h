/*
 * Keeps the runtime directory usable for months. That of a per-user daemon is in /tmp, where systemd-tmpfiles removes
 * what has not been touched for ten days. So the daemon touches its files, and recreates those that are removed all the
 * same, unless another daemon has taken the directory. It also rotates the log that it has there.
 */
#pragma once

#include <limits.h>
#include <stdbool.h>
#include <uv.h>

#include "proto/wire/status.h"

struct daemon;

struct upkeep {
	uv_timer_t timer;
	uv_poll_t page;             /* accepts connections at page_fd */
	int page_fd;                /* replaces the page's socket after that was removed; -1: it was not */
	char mount_point[PATH_MAX]; /* what filesystem_remember had noted at the start; "": nothing */
	struct reason failure;      /* of the last round, so that the log does not repeat it */
};

void upkeep_start(struct daemon *daemon);

/* Must be called when the loop has run for the last time. */
void upkeep_finish(struct daemon *daemon);
