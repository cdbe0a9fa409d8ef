/*
 * Finds a run in state directories, without a daemon. The user names one state directory, or the parent of all nodes'
 * directories. Some of those may belong to earlier runs, or to nodes that have left the job.
 *
 * The run with the newest checkpoint is chosen. The nodes of its latest launch are "current", and determine which
 * versions it has. The shards of a version are then searched in all directories by their marks (shard.h), so each
 * version may be sharded differently.
 */
#pragma once

#include "client/join/joined_files.h"
#include "client/stored/parts.h"
#include "client/stored/stored_node.h"

struct stored_run {
	const char *directory, *model; /* borrowed */
	struct stored_node *nodes;     /* owned; current nodes come first, and among them the newest */
	uint32_t node_count;
	uint64_t first_step; /* the earliest step at which a current node had the run */
};

/* Returns whether `directory` or one of its subdirectories has checkpoints or snapshots of the model. */
bool stored_run_exists(const char *directory, const char *model);

/*
 * Reads the nodes' directories, and gives each its role. On success, nodes[0].head is NULL only if the run has no
 * checkpoint yet. The caller calls stored_run_close even on failure.
 *
 * Returns 0, STATUS_ENOMODEL if no directory has the model, or STATUS_ECORRUPT or a negative errno if a node's newest
 * checkpoint of the run is damaged.
 */
int stored_run_open(struct stored_run *run, const char *directory, const char *model, struct reason *reason);
void stored_run_close(struct stored_run *run);

/* Returns whether a run has that name. A stored version of another run, MODEL@STEP, is none. */
bool stored_run_is_named(const char *directory, const char *model);

/*
 * Returns whether any of a node's scores, kept versions and snapshots belong to the run. If so, *ret_step_max is the
 * last step for which they do.
 */
bool stored_run_steps(const struct stored_run *run, const struct stored_node *node, uint64_t *ret_step_max);

/*
 * Returns whether the scores of a step on a node with a checkpoint are the run's. A host that has missed a launch, and
 * then loads a state that does not name its run, takes all its earlier steps for that state's past. Only the other
 * hosts show that the job has abandoned some of them.
 */
bool stored_run_has_step(const struct stored_run *run, const struct stored_node *node, uint64_t step);

/* Returns whether `other` shows what has become of the steps up to `step`, which `node` has no proof of. */
bool stored_run_settles(const struct stored_node *other, const struct stored_node *node, uint64_t step);

/*
 * Finds the last step up to step_max at which a node was seeded with values that none of the nodes has computed, or 0.
 * The directories of a launch are missing there, and it may have abandoned any earlier step. Returns 0 or -ENOMEM.
 */
int stored_run_untraced(const struct stored_run *run, uint64_t step_max, uint64_t *ret_step);

/*
 * Returns whether the run has at least as many directories as shards. If it does, a missing shard may only mean that a
 * node lags.
 */
bool stored_run_has_nodes(const struct stored_run *run);

/*
 * Explains why the model is incomplete, starting with `cause` from shards_choose. Returns the error of a damaged node
 * if there is one, or else STATUS_EMANIFEST.
 */
int stored_run_refuse(const struct stored_run *run, const char *cause, struct reason *reason);

/* ---- what is read of a run, in stored_version.c, stored_snapshots.c and the like ----------------------------------
 */

struct stored_version {
	struct shard_files files;
	uint64_t step, version, published_us;
};

struct stored_request {
	const char *model;    /* a run, or a version that is kept for its score: "run42/net@1000" */
	const char *profile;  /* NULL selects the first profile. */
	const uint64_t *step; /* NULL selects the newest step that all nodes have. */
};

/*
 * Finds the files of the requested version; the caller frees them with shard_files_finish. Returns 0, or
 * STATUS_EMANIFEST if a shard is missing or belongs to another launch. It can also fail with STATUS_ENOVERSION,
 * STATUS_ENOPROFILE, or an error of stored_run_open.
 */
int stored_version_find(const char *directory, const struct stored_request *request, struct stored_version *ret_version,
			struct warnings *warnings, struct reason *reason);

/*
 * Adds the run's complete snapshots to `parts`, and warns about those that lack a shard. Returns 0, or the same errors
 * as stored_version_find.
 */
int stored_snapshots_add(struct parts *parts, const char *directory, const char *model, struct reason *reason);

/*
 * Describes the run as emad_show_json does, as far as its manifests have the information. The caller frees *ret_json.
 * Returns 0, STATUS_ENOVERSION if there is no checkpoint yet, or an error of stored_run_open.
 */
int stored_report(const char *directory, const char *model, char **ret_json, struct reason *reason);

/* Returns the report's "better_abandoned" for its member "scores", or NULL if there is none. */
json_t *stored_abandoned_scores(const struct stored_run *run, const json_t *metrics);

/* Returns a report with only the member "scores" of a run that has a checkpoint, or NULL without memory. */
json_t *stored_run_scores(const struct stored_run *run);
