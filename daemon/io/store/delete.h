/*
 * Deletes checkpoints. People and their tools put files into the state directory, and a network file system keeps a
 * file for as long as somebody has it open. So only the files that emad has written are deleted, and whatever remains
 * is a warning and never an error.
 *
 * A checkpoint is first renamed to "NAME.deleted", so that half of one never passes for a whole one. Its manifest says
 * which files are emad's, and goes last; if it is damaged, the files' headers do. The directory stays under that name
 * while it has other files.
 */
#pragma once

#include "daemon/io/store/place.h"

/*
 * Deletes the checkpoint with that name in a model's directory. Fails only if the checkpoint is still there. If it
 * succeeds and something remains, `reason` says so.
 */
int files_checkpoint_delete(const struct files_place *place, int model, const char *name, struct reason *reason);

/* Deletes a checkpoint that was not finished. If something remains, `warning` says so. */
void files_unfinished_delete(const struct files_place *place, int model, const char *name, struct reason *warning);

/* Deletes all unfinished checkpoints of a model, and tries again, silently, what could not be deleted earlier. */
void files_leftovers_delete(const struct files_place *place, int model, struct reason *warning);

/* Deletes all that emad has written in a model's directory, oldest first, but for marked checkpoints. */
int files_checkpoints_delete(const struct files_place *place, int model, struct reason *reason);

/* Renames a checkpoint to "NAME.deleted", and changes nothing in it. Returns 0, or -1 with errno. */
int files_checkpoint_hide(const struct files_place *place, int model, const char *name, char *ret_name);

/* Deletes the unfinished manifests and snapshot= files in a directory. One that stays is only in its own writer's way. */
void files_temporaries_delete(const struct files_place *place, int directory);
