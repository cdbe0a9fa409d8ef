/*
 * Finds a run in state directories, without a daemon. The user names one state directory, or the parent of those of
 * all nodes. Directories of earlier runs, and of nodes that have left, may be among them.
 *
 * The run is the one with the newest checkpoint. Its current nodes say which versions it has. For each of those, the
 * other shards are looked for in all directories by their marks (shard.h), so every version may have its own layout.
 */
#pragma once

#include "client/join/joined_files.h"
#include "client/stored/parts.h"
#include "client/stored/stored_node.h"

struct stored_run {
	const char *directory, *model; /* borrowed */
	struct stored_node *nodes;     /* owned; current ones first, and then by the time of their newest checkpoints */
	uint32_t node_count;
	uint64_t first_step; /* before it the current nodes did not have the run */
};

/* Whether stored_run_open would find something of the model. */
bool stored_run_exists(const char *directory, const char *model);

/*
 * STATUS_ENOMODEL: nothing of the model is there. STATUS_ECORRUPT or -errno: a newest checkpoint of the run is damaged.
 * If it succeeds, nodes[0].head is NULL only if the run has no checkpoint yet. Call stored_run_close in any case.
 */
int stored_run_open(struct stored_run *run, const char *directory, const char *model, struct reason *reason);
void stored_run_close(struct stored_run *run);

/* The last step of which the node's scores, kept versions and snapshots count as the run's. False: none do. */
bool stored_run_steps(const struct stored_run *run, const struct stored_node *node, uint64_t *ret_step_max);

/* Whether there are as many directories of the run as it needs now. Otherwise they only lag. */
bool stored_run_has_nodes(const struct stored_run *run);

/* Makes the error of an incomplete model. cause: from shards_choose. */
int stored_run_refuse(const struct stored_run *run, const char *cause, struct reason *reason);

/* ---- what is read of a run, in stored_version.c, stored_snapshots.c and stored_report.c ---------------------------
 */

struct stored_version {
	struct shard_files files;
	uint64_t step, version, published_us;
};

struct stored_request {
	const char *model;    /* a run, or a version that is kept for its score: "run42/net@1000" */
	const char *profile;  /* NULL: the first */
	const uint64_t *step; /* NULL: the newest that all nodes have */
};

/*
 * Chooses the files of a version. STATUS_EMANIFEST: a shard is missing, or is of another launch. STATUS_ENOVERSION,
 * STATUS_ENOPROFILE, or as stored_run_open.
 */
int stored_version_find(const char *directory, const struct stored_request *request, struct stored_version *ret_version,
			struct warnings *warnings, struct reason *reason);

/* Adds the run's snapshots of which all shards are there, and warns of the others. Fails as stored_version_find. */
int stored_snapshots_add(struct parts *parts, const char *directory, const char *model, struct reason *reason);

/* Describes the run with those members of emad_show_json that its manifests have. The caller frees *ret_json. */
int stored_report(const char *directory, const char *model, char **ret_json, struct reason *reason);
