/*
 * Files of a model's directory that are copied as they are. They can be written again after the directory is gone, as
 * when a trainer deletes an old checkpoint: small ones are kept in memory, and large ones are kept open.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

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

/* Whether an entry of a directory is its model once more in another format, or an earlier checkpoint of the run. */
bool kept_files_is_apart(const char *directory, const char *name, const char *path);

enum kept_role {
	KEPT_COPIED,
	KEPT_REPLACED, /* the caller writes it */
	KEPT_OMITTED,  /* it has the model's weights once more, and the user is told */
	KEPT_UNWANTED, /* it is a part of the training's state */
};

struct kept_place {
	const char *directory, *name, *path;
	int depth; /* 0: it lies directly in the model's directory */
};

struct kept_sorter {
	enum kept_role (*role_of)(const void *context, const struct kept_place *place);
	const void *context;
	bool holds_all; /* the files will perhaps be written whole */
};

/*
 * Keeps a directory's files, also from directories below, but not hidden names and the states of optimizers. sorter:
 * NULL keeps no weights, and no directory that has any. -errno with a sentence, -ENOMEM.
 */
int kept_files_create(const char *path, const struct kept_sorter *sorter, struct kept_files **ret_files,
		      struct reason *reason);
void kept_files_destroy(struct kept_files *files);

/* Appends the omitted paths to a list with commas, each without its first bytes. */
void kept_files_name_omitted(const struct kept_files *files, size_t skipped_bytes, char *text, size_t capacity);

/* Writes the copied files, or all that are held, into an open directory, and syncs them. -errno with a sentence. */
int kept_files_write(const struct kept_files *files, bool is_whole, int directory, struct reason *reason);

/* Copies one file, and syncs it. -errno with a sentence. */
int kept_files_copy(const char *from, const char *to, struct reason *reason);
