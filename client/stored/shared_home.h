/*
 * Finds the files that jobs on several nodes have left under one name in a shared state directory: shards in its
 * subdirectories node-N (connection/node_daemon.h), and under DDP the copies NAME+rankN. Nothing is written.
 */
#pragma once

#include "client/stored/stored_node.h"

struct shared_home {
	char *path;         /* owned; NULL: the client has no such state directory */
	struct paths nodes; /* its subdirectories node-N */
};

/* The caller calls shared_home_finish in any case. -ENOMEM. A directory that cannot be listed has no nodes. */
int shared_home_init(struct shared_home *home, const char *path);
void shared_home_finish(struct shared_home *home);

/* Whether `name` has the form MODEL+rankN and is a node's copy of that model, which is then written to ret_model. */
bool shared_home_is_copy(const struct shared_home *home, const char *name, char ret_model[MODEL_NAME_BYTES_MAX + 1]);

/* Whether any name of that form has checkpoints or a claim. */
bool shared_home_may_have_copies(const struct shared_home *home, const char *model);

/* Whether a daemon has a claim on the name in this state directory, or had one when it died. */
bool stored_claim_exists(const char *directory, const char *model);

/* Lists the checkpoint directories of node 1, which every sharded job has. The caller calls paths_finish. */
struct paths shared_home_sharded_list(const struct shared_home *home);

/* Whether such a list has a current or an archived run of the model. */
bool stored_entries_have(const struct paths *entries, const char *model);

struct stored_usage {
	uint64_t bytes, archived_bytes;
	void *linked; /* owned; a tsearch(3) tree of the files with several links that have been counted */
};

/* Adds the files of all runs of a name in one state directory. A file with several links counts once. */
void stored_usage_add(struct stored_usage *usage, const char *directory, const char *model);
void stored_usage_finish(struct stored_usage *usage);
