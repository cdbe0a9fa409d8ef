/*
 * See remove.c.
 */
#pragma once

#include "client/emad.h"

#include <stdbool.h>

/* Returns the error with which emad_remove would refuse, or 0. It deletes nothing. */
int remove_check(struct emad_client *client, const char *model, int timeout_ms);

struct prune_options {
	bool is_dry_run, takes_snapshots;
	int timeout_ms;
};

/* Prunes the runs of a name (daemon/core/store/prune.h). *ret_freed_bytes is set after a failure, too. */
int remove_spares(struct emad_client *client, const char *model, const struct prune_options *options,
		  uint64_t *ret_freed_bytes);
