/*
 * Reads one node's state directory (proto/format/generation.h). Nothing is written or locked, so a daemon may be using
 * it: whatever disappears meanwhile is treated as if it had never been there.
 */
#pragma once

#include "client/join/shard.h"
#include "client/stored/stored_manifest.h"

struct paths {
	char **items; /* owned, with its strings */
	uint64_t count, capacity;
};

/*
 * Adds the paths of a directory's entries, except hidden ones, and sorts the list. A missing directory counts as empty.
 * Returns 0 or a negative errno.
 */
int paths_list(struct paths *paths, const char *directory, struct reason *reason);
void paths_finish(struct paths *paths);

/* Returns the last part of a path from paths_list. */
const char *path_name(const char *path);

struct stored_checkpoint {
	char *path; /* owned */
	struct generation_name name;
	struct stored_manifest *manifest; /* owned; NULL until stored_checkpoint_load */
	struct shard_mark mark;           /* stored_checkpoint_load sets `mark` and `job`. */
	struct lineage job;               /* the job's lineage (shard_lineage), which may be empty */
};

struct stored_checkpoints {
	struct stored_checkpoint *items; /* owned; the newest first */
	uint64_t count, capacity;
};

/* Adds the checkpoints in a model's directory, without loading them. */
int stored_checkpoints_list(struct stored_checkpoints *checkpoints, const char *directory, struct reason *reason);
void stored_checkpoints_finish(struct stored_checkpoints *checkpoints);

/* Reads the text of a manifest.json, which the caller frees. Returns 0, STATUS_ECORRUPT, or an error of
 * input_file_open. */
int stored_manifest_text_read(const char *path, char **ret_text, uint64_t *ret_bytes, struct reason *reason);

/*
 * Reads a checkpoint's manifest and mark. Returns 0, or -ENOENT if a daemon is writing or deleting the checkpoint.
 * Callers treat other errors as damage.
 */
int stored_checkpoint_load(struct stored_checkpoint *checkpoint, struct reason *reason);

/* Returns the path of a profile's file in a loaded checkpoint, which the caller frees, or NULL if memory runs out. */
char *stored_checkpoint_file(const struct stored_checkpoint *checkpoint, uint32_t profile);

enum stored_role {
	ROLE_UNRELATED, /* The node has another run, or none. */
	ROLE_FORMER,    /* The node has the run, but nothing of its latest launch. */
	ROLE_CURRENT,
};

struct stored_node {
	char *path; /* owned */
	struct stored_checkpoints checkpoints;
	struct stored_checkpoint *head; /* the newest checkpoint that could be loaded, or NULL */
	int damage;                     /* the error from loading a checkpoint newer than `head`, or 0 */
	struct reason damage_reason;
	enum stored_role role; /* set by stored_run_open */
};

/* Returns whether PATH/KIND/NAME is a directory. */
bool stored_directory_exists(const char *path, const char *kind, const char *name);

/* Returns whether the state directory `path` has checkpoints or snapshots of the model. */
bool stored_node_exists(const char *path, const char *model);

/*
 * Lists the model's checkpoints in a state directory, and loads the newest readable one. Returns 0 or -ENOMEM; other
 * errors are stored in node->damage. The caller calls stored_node_finish even on failure.
 */
int stored_node_init(struct stored_node *node, const char *path, const char *model);
void stored_node_finish(struct stored_node *node);

/* Returns the step at which the run came to this node, or 0 if it has no checkpoint. */
uint64_t stored_node_first_step(const struct stored_node *node);

/*
 * Returns whether the node's newest checkpoint is `checkpoint` or descends from it. That is false for steps that a
 * resume has abandoned.
 */
bool stored_node_continues(const struct stored_node *node, const struct stored_checkpoint *checkpoint);

/* Returns the node's checkpoint of a step if it has the very version that was scored, or else NULL. */
struct stored_checkpoint *stored_node_scored(const struct stored_node *node, uint64_t step);
