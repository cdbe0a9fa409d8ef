/*
 * Puts the copy of a run into a state directory, whole or not at all.
 *
 * Everything is first written to the hidden directory .copy-NAME there. Its best versions and snapshots are then
 * renamed into place, and its checkpoints last, which makes it a run. A note lists these renames, so that the next copy
 * under that name takes back what a kill between them has left.
 */
#pragma once

#include "client/emactl/copy/copy_item.h"

/* Returns STATUS_EEXISTS if the directory has anything under that name, or 0. */
int copy_target_check(const char *directory, const char *model, struct reason *reason);

/* Creates the directory if it is missing. Returns 0, or an error of copy_target_check or copy_item_write. */
int copy_target_write(struct copy_source *source, const char *directory, const char *model, struct copy_meter *meter,
		      struct reason *reason);
