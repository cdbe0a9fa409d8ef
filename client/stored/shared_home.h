/*
 * Finds the files that jobs on several nodes have left under one name in a shared state directory: shards in its
 * subdirectories node-N (connection/node_daemon.h), and under DDP the copies NAME+rankN. Nothing is written.
 */
#pragma once

#include "client/stored/stored_node.h"

struct shared_home {
	char *path;         /* owned; NULL if the client does not use a per-user state directory */
	struct paths nodes; /* the subdirectories node-N of `path` */
};

/*
 * Finds the subdirectories node-N of `path`; an unreadable directory has none. Returns 0 or -ENOMEM. The caller calls
 * shared_home_finish even on failure.
 */
int shared_home_init(struct shared_home *home, const char *path);
void shared_home_finish(struct shared_home *home);

/* Returns whether `name` is a DDP node's copy, MODEL+rankN. If so, it writes MODEL to ret_model. */
bool shared_home_is_copy(const struct shared_home *home, const char *name, char ret_model[MODEL_NAME_BYTES_MAX + 1]);

/* Returns whether any name that begins with MODEL+rank has checkpoints or a claim. */
bool shared_home_may_have_copies(const struct shared_home *home, const char *model);

/* Returns whether a daemon has a claim on the name in this state directory, or had one when it died. */
bool stored_claim_exists(const char *directory, const char *model);

/* Lists the checkpoint directories of node 1, which every sharded job has. The caller calls paths_finish. */
struct paths shared_home_sharded_list(const struct shared_home *home);

/* Returns whether a list from shared_home_sharded_list has a current or archived run of the model. */
bool stored_entries_have(const struct paths *entries, const char *model);

struct stored_usage {
	uint64_t bytes, archived_bytes;
	void *linked; /* owned; a tsearch(3) tree of the hard-linked inodes that are already counted */
};

/* Adds the sizes of all runs of a name in one state directory to *usage. A hard-linked file counts once. */
void stored_usage_add(struct stored_usage *usage, const char *directory, const char *model);
void stored_usage_finish(struct stored_usage *usage);
