/*
 * Collects a run's snapshots from the state directories of its nodes. See stored_run.h.
 *
 * The shards of each snapshot are matched separately, because a resume may have changed the sharding, and a node with a
 * slow disk skips some snapshots.
 */
#include "client/stored/stored_run.h"

#include "client/files/input_file.h"
#include "proto/format/image.h"
#include "proto/util/array.h"
#include "proto/util/name.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct snapshot {
	char *path;          /* owned */
	const char *profile; /* the end of the path: "PROFILE/STEP.safetensors" */
	const struct stored_node *node;
};

struct collector {
	const struct stored_run *run;
	struct parts *parts;
	struct snapshot *snapshots; /* owned */
	uint64_t count, capacity;
	uint64_t first_run; /* the run id of the first sharded snapshot that was accepted */

	/* These count the steps that lack a shard, and record the last such step. */
	uint64_t left_out_count, left_out_step;
	struct reason left_out_cause; /* the reason why `left_out_step` was left out */
};

/* Holds the files of one profile and step. It owns its arrays, which have room for one file per node. */
struct group {
	struct shard *shards;
	const char **paths;
	uint32_t *chosen;
	uint32_t count;
	const struct shard *anchor; /* the first shard that is known to belong to the run, or NULL */
	uint64_t step;
};

/* ---- listing ----------------------------------------------------------------------------------------------------- */

static int profile_list(struct collector *collector, const struct stored_node *node, const char *directory,
			struct reason *reason)
{
	struct paths paths = {.items = NULL};
	int code = paths_list(&paths, directory, reason);

	for (uint64_t i = 0; i < paths.count && code == 0; i++) {
		struct snapshot *items;

		if (!name_ends(paths.items[i], ".safetensors"))
			continue;
		items = array_grow(collector->snapshots, collector->count, &collector->capacity, sizeof(*items));
		if (!items) {
			code = -ENOMEM;
			break;
		}
		items[collector->count++] = (struct snapshot){
			.path = paths.items[i],
			.profile = paths.items[i] + (path_name(directory) - directory),
			.node = node,
		};
		collector->snapshots = items;
		paths.items[i] = NULL;
	}
	paths_finish(&paths);
	return code;
}

static int node_list(struct collector *collector, const struct stored_node *node, struct reason *reason)
{
	struct paths profiles = {.items = NULL};
	char *directory;
	int code;

	if (asprintf(&directory, "%s/snapshots/%s", node->path, collector->run->model) < 0)
		return -ENOMEM;
	code = paths_list(&profiles, directory, reason);
	for (uint64_t i = 0; i < profiles.count && code == 0; i++)
		if (!parts_is_aside(path_name(profiles.items[i])))
			code = profile_list(collector, node, profiles.items[i], reason);
	paths_finish(&profiles);
	free(directory);
	return code == -ENOMEM || node->role != ROLE_UNRELATED ? code : 0;
}

/* Orders snapshots by step, then by profile, and then as the run orders its nodes. */
static int snapshot_compare(const void *left, const void *right)
{
	const struct snapshot *a = left, *b = right;
	int order = strcmp(path_name(a->path), path_name(b->path));

	if (order == 0)
		order = strcmp(a->profile, b->profile);
	return order ? order : (a->node > b->node) - (a->node < b->node);
}

/* ---- matching ---------------------------------------------------------------------------------------------------- */

static bool has_profile(const struct stored_manifest *manifest, const char *profile)
{
	for (uint32_t i = 0; profile && i < manifest->summary.file_count; i++)
		if (strcmp(manifest->summary.files[i].profile, profile) == 0)
			return true;
	return false;
}

/*
 * Returns whether a resume has abandoned a snapshot's step. A node that missed that resume still has such files. A
 * snapshot after the newest checkpoint is accepted, because its launch may not have written a checkpoint yet.
 */
static bool is_abandoned(const struct stored_run *run, const struct lineage *job, uint64_t step)
{
	const struct stored_checkpoint *head = run->nodes->head;

	return head && step <= head->name.step && job->count > 0 && lineage_shared(job, &head->job, step) < step;
}

/*
 * Returns whether a snapshot belongs to the run. Its directory does not prove that, because a daemon archives the
 * snapshots of other runs and abandoned steps only when it writes the next one.
 */
static bool is_of_run(const struct stored_run *run, const struct stored_node *node, const struct safetensors *contents,
		      uint64_t step)
{
	const struct stored_manifest *manifest = node->head ? node->head->manifest : NULL;
	const char *branch = safetensors_metadata_get(contents, IMAGE_BRANCH_KEY);
	uint64_t step_max;

	if (!stored_run_steps(run, node, &step_max) || step > step_max)
		return false;
	if (!manifest || !branch || lineage_may_have(&manifest->lineage, strtoull(branch, NULL, 16), step))
		return true;
	/* A running job may have started a branch that none of its checkpoints records yet. */
	if (manifest->is_closed || step <= manifest->summary.name.step)
		return false;
	return !lineage_has(&manifest->lineage, strtoull(branch, NULL, 16), 0) &&
	       has_profile(manifest, safetensors_metadata_get(contents, "emad.profile"));
}

static int group_add(struct group *group, const struct stored_run *run, const struct snapshot *snapshot,
		     struct reason *reason)
{
	struct shard *shard = &group->shards[group->count];
	struct reason damage = {""};
	struct safetensors *contents;
	struct input_file file;
	struct lineage job;
	int code = input_file_begin_reading(snapshot->path, &file, &contents, &damage);

	if (code == 0)
		code = shard_init(shard, input_file_name(snapshot->path), contents, &damage);
	if (code == 0)
		code = shard_lineage(contents, &job);
	if (code == 0) {
		const uint64_t step = safetensors_metadata_number(contents, "emad.step");
		const bool is_kept = !is_abandoned(run, &job, step);

		shard->contents = NULL;
		if (is_kept)
			group->paths[group->count++] = snapshot->path;
		if (is_kept && !group->anchor && is_of_run(run, snapshot->node, contents, step)) {
			group->anchor = shard;
			group->step = step;
		}
	}
	input_file_close(&file);
	safetensors_destroy(contents);
	if (code == 0 || code == -ENOENT || snapshot->node->role == ROLE_UNRELATED)
		return 0;
	return reason_set(reason, code, "%s", damage.text[0] ? damage.text : status_text(code));
}

static int part_add(struct parts *parts, const struct group *group, struct reason *reason)
{
	const uint32_t count = group->anchor->mark.count;
	struct shard_files *files;
	int code = parts_add(parts, group->paths[group->chosen[0]], reason);

	/* A missing file is no error, because a running job may delete old snapshots at any time. */
	if (code || group->anchor->mark.node_count == 1)
		return code == -ENOENT ? 0 : code;
	files = &parts->items[parts->count - 1].shards;
	files->items = calloc(count, sizeof(*files->items));
	if (!files->items)
		return -ENOMEM;
	for (; files->count < count; files->count++) {
		files->items[files->count].path = strdup(group->paths[group->chosen[files->count]]);
		if (!files->items[files->count].path)
			return -ENOMEM;
	}
	return 0;
}

static int group_take(struct collector *collector, const struct group *group, struct reason *reason)
{
	struct reason cause = {""};
	const int code = shards_choose(group->shards, group->count, group->anchor, group->chosen, &cause);

	if (code == STATUS_ENOVERSION) {
		collector->left_out_count += collector->left_out_count == 0 || collector->left_out_step != group->step;
		collector->left_out_step = group->step;
		reason_set(&collector->left_out_cause, 0, "at step %" PRIu64 " %s", group->step, cause.text);
		return 0;
	}
	if (code)
		return reason_set(reason, code, "%s", cause.text);
	if (collector->first_run == 0)
		collector->first_run = group->anchor->mark.run;
	if (!collector->run->nodes->head && collector->first_run != group->anchor->mark.run)
		return stored_run_refuse(collector->run, "the snapshots belong to different runs", reason);
	return part_add(collector->parts, group, reason);
}

static int groups_take(struct collector *collector, struct reason *reason)
{
	const uint32_t node_count = collector->run->node_count;
	struct group group = {
		.shards = calloc(node_count, sizeof(*group.shards)),
		.paths = calloc(node_count, sizeof(*group.paths)),
		.chosen = calloc(node_count, sizeof(*group.chosen)),
	};
	int code = group.shards && group.paths && group.chosen ? 0 : -ENOMEM;

	for (uint64_t i = 0; i < collector->count && code == 0;) {
		const char *profile = collector->snapshots[i].profile;

		group.count = 0;
		group.anchor = NULL;
		for (; i < collector->count && code == 0 && strcmp(collector->snapshots[i].profile, profile) == 0; i++)
			code = group_add(&group, collector->run, &collector->snapshots[i], reason);
		if (code == 0 && group.anchor)
			code = group_take(collector, &group, reason);
	}
	free(group.shards);
	free(group.paths);
	free(group.chosen);
	return code;
}

/*
 * Warns if the nodes have averaged different steps. It checks only the newest snapshot, whose EMA includes all earlier
 * steps.
 */
static int newest_warn(struct parts *parts, struct reason *reason)
{
	const struct shard_files *files = &parts->items[parts->count - 1].shards;
	struct safetensors *contents;
	struct joined_files *joined;
	int code;

	if (files->count == 0)
		return 0;
	code = joined_files_open(files, false, &parts->warnings, &joined, &contents, reason);
	if (code == 0) {
		safetensors_destroy(contents);
		joined_files_close(joined);
	}
	return code;
}

static int snapshots_collect(struct collector *collector, struct reason *reason)
{
	const struct stored_run *run = collector->run;
	struct parts *parts = collector->parts;
	const uint32_t before = parts->count;
	int code = 0;

	for (uint32_t n = 0; n < run->node_count && code == 0; n++)
		code = node_list(collector, &run->nodes[n], reason);
	if (code || collector->count == 0)
		return code;
	qsort(collector->snapshots, collector->count, sizeof(*collector->snapshots), snapshot_compare);
	code = groups_take(collector, reason);
	if (code)
		return code;
	if (collector->left_out_count > 0 && (parts->count == before || !stored_run_has_nodes(run)))
		return stored_run_refuse(run, collector->left_out_cause.text, reason);
	if (collector->left_out_count > 0)
		warnings_add(&parts->warnings,
			     "the snapshots of %" PRIu64 " steps are ignored, because not all nodes have them (%s). "
			     "To use them, copy the missing node's state directory into %s",
			     collector->left_out_count, collector->left_out_cause.text,
			     input_file_name(run->directory));
	return parts->count > before ? newest_warn(parts, reason) : 0;
}

int stored_snapshots_add(struct parts *parts, const char *directory, const char *model, struct reason *reason)
{
	struct stored_run run;
	struct collector collector = {.run = &run, .parts = parts};
	int code = stored_run_open(&run, directory, model, reason);

	if (code == 0)
		code = snapshots_collect(&collector, reason);
	for (uint64_t i = 0; i < collector.count; i++)
		free(collector.snapshots[i].path);
	free(collector.snapshots);
	stored_run_close(&run);
	return code;
}
