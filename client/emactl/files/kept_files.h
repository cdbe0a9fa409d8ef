/*
 * Files of a model's directory that are copied as they are. They can be written again after the directory is gone, as
 * when a trainer deletes an old checkpoint: small ones are kept in memory, and large ones are kept open.
 */
#pragma once

#include <stdbool.h>

#include "proto/wire/status.h"

/* A list of files and directories; NULL is the empty one. */
struct kept_files;

/* Whether a file of this name holds weights, or says where they are, in any format. */
bool kept_files_is_weights(const char *name);

/* Whether a file or directory of this name has the state of an optimizer or of random number generators. */
bool kept_files_is_training_state(const char *name);

/* Whether an entry of a checkpoint may belong to the model: it is neither hidden nor any of a trainer's states. */
bool kept_files_is_of_model(const char *name);

/* Whether a file of weights lies directly in a directory. */
bool kept_files_has_weights(const char *path);

/*
 * Keeps configuration, tokenizer and code, also from directories below, but not hidden names, the training's state,
 * or directories with weights of their own. with_weights: also keeps the weights that lie directly in the directory.
 * -errno with a sentence, -ENOMEM.
 */
int kept_files_create(const char *path, bool with_weights, struct kept_files **ret_files, struct reason *reason);
void kept_files_destroy(struct kept_files *files);

/* Writes the files into an open directory, and syncs them. -errno with a sentence. */
int kept_files_write(const struct kept_files *files, bool with_weights, int directory, struct reason *reason);

/* Copies one file, and syncs it. -errno with a sentence. */
int kept_files_copy(const char *from, const char *to, struct reason *reason);
