/*
 * Reads one node's state directory (proto/format/generation.h). Nothing is written or locked, so a daemon may be using
 * it: whatever disappears meanwhile is treated as if it had never been there.
 */
#pragma once

#include "client/join/shard.h"
#include "client/stored/stored_manifest.h"

struct paths {
	char **items; /* owned, as is each */
	uint64_t count, capacity;
};

/* Adds the paths of a directory's entries, but hidden ones, and sorts all. A missing directory has none. -errno. */
int paths_list(struct paths *paths, const char *directory, struct reason *reason);
void paths_finish(struct paths *paths);

/* The last part of a path from paths_list. */
const char *path_name(const char *path);

struct stored_checkpoint {
	char *path; /* owned */
	struct generation_name name;
	struct stored_manifest *manifest; /* owned; NULL until it is loaded */
	struct shard_mark mark;           /* known once it is loaded, like the next member */
	struct lineage job;               /* from shard_lineage; empty if the version has none */
};

struct stored_checkpoints {
	struct stored_checkpoint *items; /* owned; the newest first */
	uint64_t count, capacity;
};

/* Adds the checkpoints in a model's directory, without loading them. */
int stored_checkpoints_list(struct stored_checkpoints *checkpoints, const char *directory, struct reason *reason);
void stored_checkpoints_finish(struct stored_checkpoints *checkpoints);

/* Reads the manifest and the mark. -ENOENT: it is being written or deleted. Other errors mean that it is damaged. */
int stored_checkpoint_load(struct stored_checkpoint *checkpoint, struct reason *reason);

/* The path of a profile's file, which the caller frees. NULL: out of memory. */
char *stored_checkpoint_file(const struct stored_checkpoint *checkpoint, uint32_t profile);

enum stored_role {
	ROLE_UNRELATED, /* it has another run, or none */
	ROLE_FORMER,    /* it has the run, but nothing of its last launch */
	ROLE_CURRENT,
};

struct stored_node {
	char *path; /* owned */
	struct stored_checkpoints checkpoints;
	struct stored_checkpoint *head; /* the newest one that could be loaded, or NULL */
	int damage;                     /* why a newer one could not; 0: there is none */
	struct reason damage_reason;
	enum stored_role role; /* set by stored_run_open */
};

/* Whether PATH/KIND/NAME is a directory. */
bool stored_directory_exists(const char *path, const char *kind, const char *name);

/* Whether a directory is a state directory with something of the model in it. */
bool stored_node_exists(const char *path, const char *model);

/* Fails only with -ENOMEM; see `damage`. The caller calls stored_node_finish in any case. */
int stored_node_init(struct stored_node *node, const char *path, const char *model);
void stored_node_finish(struct stored_node *node);

/* Whether one of the node's checkpoints is in the past of its newest, and not of steps that a resume has abandoned. */
bool stored_node_continues(const struct stored_node *node, const struct stored_checkpoint *checkpoint);
