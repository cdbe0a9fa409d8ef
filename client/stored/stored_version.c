/*
 * Chooses the checkpoints of all nodes that make one version of a run. See stored_run.h.
 */
#include "client/stored/stored_run.h"

#include "client/files/input_file.h"
#include "proto/util/array.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct candidate {
	const struct stored_node *node;
	const struct stored_checkpoint *checkpoint;
	/* An anchor is known to belong to the run. Other candidates count only if their marks match an anchor's. */
	bool is_anchor;
};

/* Collects the checkpoints that all nodes have of one step. */
struct search {
	struct stored_run *run;
	struct candidate *candidates; /* owned */
	uint32_t *chosen;             /* owned; the indices of the candidates that form the version */
	uint64_t count, capacity;
	uint32_t chosen_count;
};

/* Loads a checkpoint, and adds it as a candidate. A damaged one is an error only if its node belongs to the run. */
static int candidate_add(struct search *search, struct candidate candidate, struct stored_checkpoint *checkpoint,
			 struct reason *reason)
{
	struct reason damage = {""};
	const int code = stored_checkpoint_load(checkpoint, &damage);
	struct candidate *items;

	if (code == -ENOENT || (code && candidate.node->role == ROLE_UNRELATED))
		return 0;
	if (code)
		return reason_set(reason, code, "%s", damage.text[0] ? damage.text : status_text(code));
	items = array_grow(search->candidates, search->count, &search->capacity, sizeof(*items));
	if (!items)
		return -ENOMEM;
	candidate.checkpoint = checkpoint;
	items[search->count++] = candidate;
	search->candidates = items;
	return 0;
}

/*
 * Chooses the shards for the first anchor whose version is complete. If there is none, it returns the error of
 * shards_choose for the first anchor.
 */
static int candidates_choose(struct search *search, struct reason *reason)
{
	struct shard *shards = calloc(search->count + 1, sizeof(*shards));
	bool is_first = true;
	int code = STATUS_ENOVERSION;

	free(search->chosen);
	search->chosen = calloc(search->count + 1, sizeof(*search->chosen));
	if (!shards || !search->chosen) {
		free(shards);
		return -ENOMEM;
	}
	for (uint64_t i = 0; i < search->count; i++) {
		shards[i].name = input_file_name(search->candidates[i].node->path);
		shards[i].mark = search->candidates[i].checkpoint->mark;
	}
	for (uint64_t i = 0; i < search->count && code; i++) {
		int found;

		if (!search->candidates[i].is_anchor)
			continue;
		found = shards_choose(shards, (uint32_t)search->count, &shards[i], search->chosen,
				      is_first ? reason : NULL);
		if (is_first || found == 0)
			code = found;
		search->chosen_count = shards[i].mark.count;
		is_first = false;
	}
	free(shards);
	return code;
}

static int profile_find(const struct stored_checkpoint *checkpoint, const char *profile, uint32_t *ret_index,
			struct reason *reason)
{
	const struct generation_summary *summary = &checkpoint->manifest->summary;
	char names[256] = "";

	for (uint32_t i = 0; i < summary->file_count; i++) {
		const size_t used = strlen(names);

		if (strcmp(summary->files[i].profile, profile) == 0) {
			*ret_index = i;
			return 0;
		}
		(void)snprintf(names + used, sizeof(names) - used, "%s%s", i ? ", " : "", summary->files[i].profile);
	}
	return reason_set(reason, STATUS_ENOPROFILE, "%s has no EMA (profile) '%s'; it has: %s",
			  input_file_name(checkpoint->path), profile, names);
}

static int version_make(const struct search *search, const char *profile, struct stored_version *ret_version,
			struct reason *reason)
{
	const struct generation_summary *first = &search->candidates[search->chosen[0]].checkpoint->manifest->summary;
	struct stored_version version = {
		.files.items = calloc(search->chosen_count, sizeof(struct shard_file)),
		.step = first->name.step,
		.version = first->name.version,
		.published_us = first->published_us,
	};
	int code = version.files.items ? 0 : -ENOMEM;

	for (uint32_t i = 0; i < search->chosen_count && code == 0; i++) {
		const struct stored_checkpoint *checkpoint = search->candidates[search->chosen[i]].checkpoint;
		struct shard_file *file = &version.files.items[version.files.count++];
		uint32_t index = 0;

		code = profile_find(checkpoint, profile ? profile : first->files[0].profile, &index, reason);
		file->path = stored_checkpoint_file(checkpoint, index);
		file->has_checksum = true;
		file->checksum = checkpoint->manifest->summary.files[index].checksum;
		if (!file->path)
			code = -ENOMEM;
	}
	if (code)
		shard_files_finish(&version.files);
	else
		*ret_version = version;
	return code;
}

/* ---- the run's checkpoints --------------------------------------------------------------------------------------- */

static int step_search(struct search *search, uint64_t step, struct reason *reason)
{
	int code = 0;

	search->count = 0;
	for (uint32_t n = 0; n < search->run->node_count; n++) {
		struct stored_node *node = &search->run->nodes[n];
		const struct candidate candidate = {.node = node, .is_anchor = node->role == ROLE_CURRENT};

		for (uint64_t i = 0; i < node->checkpoints.count && code == 0; i++) {
			struct stored_checkpoint *checkpoint = &node->checkpoints.items[i];

			if (checkpoint->name.step == step && stored_node_continues(node, checkpoint))
				code = candidate_add(search, candidate, checkpoint, reason);
		}
	}
	return code ? code : candidates_choose(search, reason);
}

/* Returns the highest step below `bound` at which a current node has a checkpoint, or NO_STEP. */
static uint64_t step_before(const struct stored_run *run, uint64_t bound)
{
	uint64_t found = NO_STEP;

	for (uint32_t n = 0; n < run->node_count && run->nodes[n].role == ROLE_CURRENT; n++) {
		for (uint64_t i = 0; i < run->nodes[n].checkpoints.count; i++) {
			const struct stored_checkpoint *checkpoint = &run->nodes[n].checkpoints.items[i];
			const uint64_t step = checkpoint->name.step;
			const bool is_closer = step < bound && (found == NO_STEP || step > found);

			if (is_closer && stored_node_continues(&run->nodes[n], checkpoint))
				found = step;
		}
	}
	return found;
}

/*
 * Fails if a chosen node has continued past `step` in another launch. That node is not lagging: two jobs have continued
 * the run separately.
 */
static int fork_check(const struct search *search, uint64_t step, struct reason *reason)
{
	const struct stored_node *newest = search->run->nodes;

	for (uint32_t i = 0; i < search->chosen_count; i++) {
		const struct stored_node *node = search->candidates[search->chosen[i]].node;
		const struct shard one = {.name = input_file_name(newest->path), .mark = newest->head->mark};
		const struct shard other = {.name = input_file_name(node->path), .mark = node->head->mark};

		if (node->role != ROLE_CURRENT && node->head->name.step > step)
			return shards_mismatch(&one, &other, reason);
	}
	return 0;
}

/* Chooses the newest step that has all its shards, and warns if some nodes have a later one. */
static int newest_search(struct search *search, struct warnings *warnings, struct reason *reason)
{
	const struct stored_run *run = search->run;
	const uint64_t newest = step_before(run, NO_STEP);
	struct reason cause = {"the checkpoint vanished while it was read (the daemon has probably replaced it with "
			       "a newer one, so try again)"},
		      later = {""};
	uint64_t step = newest;
	int code = step_search(search, step, &cause);

	if (code != STATUS_ENOVERSION)
		return code ? reason_set(reason, code, "%s", cause.text) : 0;
	if (!stored_run_has_nodes(run))
		return stored_run_refuse(run, cause.text, reason);
	while (code == STATUS_ENOVERSION && (step = step_before(run, step)) != NO_STEP)
		code = step_search(search, step, &later);
	if (code == STATUS_ENOVERSION) {
		reason_set(&later, 0, "no saved step has the shards of all nodes. At step %" PRIu64 ", %s", newest,
			   cause.text);
		return stored_run_refuse(run, later.text, reason);
	}
	if (code)
		return reason_set(reason, code, "%s", later.text);
	warnings_add(warnings,
		     "using step %" PRIu64 ", the newest that all nodes have. Step %" PRIu64 " cannot be read, "
		     "because %s",
		     step, newest, cause.text);
	return fork_check(search, step, reason);
}

static void run_warn(const struct stored_run *run, struct warnings *warnings)
{
	bool is_closed = true;

	for (const struct stored_node *node = run->nodes; node < run->nodes + run->node_count; node++) {
		if (node->role == ROLE_CURRENT)
			is_closed &= node->head->manifest->is_closed;
		if (node->damage && !node->head)
			warnings_add(warnings, "ignoring a damaged state directory: %s", node->damage_reason.text);
	}
	if (!is_closed)
		warnings_add(warnings,
			     "this checkpoint may not be the final EMA: its job is still running, or was interrupted");
}

/* ---- versions that are kept for their scores --------------------------------------------------------------------- */

/*
 * Returns whether a node keeps the run's version of `step` for a score. Sets *ret_writer to the run id that the
 * version's manifest must have, or to 0 if none was recorded.
 */
static bool node_keeps(const struct stored_run *run, const struct stored_node *node, uint64_t step,
		       uint64_t *ret_writer)
{
	const json_t *scores = node->head ? node->head->manifest->scores : NULL;
	char text[24];
	uint64_t step_max;

	if (!stored_run_steps(run, node, &step_max) || step > step_max)
		return false;
	(void)snprintf(text, sizeof(text), "%" PRIu64, step);
	*ret_writer = member_number(json_object_get(scores, "writers"), text, 0);
	return array_has_number(json_object_get(scores, "kept"), step);
}

static bool run_keeps(const struct stored_run *run, uint64_t step)
{
	uint64_t writer;

	for (uint32_t n = 0; n < run->node_count; n++)
		if (node_keeps(run, &run->nodes[n], step, &writer))
			return true;
	return false;
}

/*
 * Lists a node's checkpoints of the kept version MODEL@STEP. `with_displaced` includes those that were renamed because
 * another run kept a version of the same step.
 */
static int kept_list(const struct stored_run *run, const struct stored_node *node, uint64_t step, bool with_displaced,
		     struct stored_checkpoints *checkpoints, struct reason *reason)
{
	char name[GENERATION_DIRECTORY_BYTES], *parent, *wanted;
	struct paths paths = {.items = NULL};
	int code;

	generation_directory_write(run->model, name);
	if (asprintf(&wanted, "%s/checkpoints/%s@%" PRIu64, node->path, name, step) < 0)
		return -ENOMEM;
	parent = strndup(wanted, (size_t)(path_name(wanted) - wanted));
	code = parent ? stored_checkpoints_list(checkpoints, wanted, reason) : -ENOMEM;
	if (code == 0 && with_displaced)
		code = paths_list(&paths, parent, reason);
	for (uint64_t i = 0; i < paths.count && code == 0; i++) {
		const char *path = paths.items[i];

		if (strncmp(path, wanted, strlen(wanted)) == 0 && strncmp(path + strlen(wanted), "%%old-", 6) == 0)
			code = stored_checkpoints_list(checkpoints, path, reason);
	}
	paths_finish(&paths);
	free(parent);
	free(wanted);
	return code;
}

/* A node that had no room for its shard of a best version may have that shard in a checkpoint. */
static int scored_checkpoint_add(struct search *search, const struct stored_node *node, uint64_t step,
				 struct reason *reason)
{
	struct stored_checkpoint *checkpoint = stored_node_scored(node, step);

	return checkpoint ? candidate_add(search, (struct candidate){.node = node}, checkpoint, reason) : 0;
}

/*
 * Finds the shards of a version that is kept for its score. The candidates point into `lists`, which has an element for
 * each node, and which the caller frees.
 */
static int kept_search(struct search *search, uint64_t step, struct stored_checkpoints *lists, struct reason *reason)
{
	const struct stored_run *run = search->run;
	struct reason cause = {"the checkpoint's files are in none of the state directories"}, text;
	int code = 0;

	search->count = 0;
	for (uint32_t n = 0; n < run->node_count && code == 0; n++) {
		uint64_t writer = 0;
		const bool keeps = node_keeps(run, &run->nodes[n], step, &writer);
		const uint64_t first = search->count;

		code = kept_list(run, &run->nodes[n], step, writer != 0, &lists[n], reason);
		for (uint64_t i = 0; i < lists[n].count && code == 0; i++)
			code = candidate_add(search, (struct candidate){.node = &run->nodes[n]}, &lists[n].items[i],
					     reason);
		for (uint64_t i = first; i < search->count; i++) {
			const uint64_t id = search->candidates[i].checkpoint->manifest->summary.average_id;

			search->candidates[i].is_anchor = keeps && (writer == 0 || writer == id);
		}
		if (code == 0 && !keeps)
			code = scored_checkpoint_add(search, &run->nodes[n], step, reason);
	}
	if (code)
		return code;
	code = candidates_choose(search, &cause);
	if (code != STATUS_ENOVERSION)
		return code ? reason_set(reason, code, "%s", cause.text) : 0;
	reason_set(&text, 0, "at step %" PRIu64 " %s", step, cause.text);
	return stored_run_refuse(run, text.text, reason);
}

/* ---- choosing among them ----------------------------------------------------------------------------------------- */

static int run_search(struct stored_run *run, const struct stored_request *request, struct stored_version *ret_version,
		      struct warnings *warnings, struct reason *reason)
{
	struct stored_checkpoints *lists = calloc(run->node_count, sizeof(*lists));
	struct search search = {.run = run};
	int code;

	if (!lists)
		return -ENOMEM;
	if (!run->nodes->head) {
		code = reason_set(reason, STATUS_ENOVERSION,
				  "%s has no checkpoint of '%s' yet: wait for its daemon to write one, or request one "
				  "from that daemon",
				  input_file_name(run->directory), run->model);
	} else if (!request->step) {
		code = newest_search(&search, warnings, reason);
		run_warn(run, warnings);
	} else if (run_keeps(run, *request->step)) {
		code = kept_search(&search, *request->step, lists, reason);
	} else {
		reason_set(reason, 0, "%s has no checkpoint of step %" PRIu64 " of '%s'",
			   input_file_name(run->directory), *request->step, run->model);
		code = step_search(&search, *request->step, reason);
	}
	if (code == 0)
		code = version_make(&search, request->profile, ret_version, reason);
	for (uint32_t n = 0; n < run->node_count; n++)
		stored_checkpoints_finish(&lists[n]);
	free(lists);
	free(search.candidates);
	free(search.chosen);
	return code;
}

/*
 * Returns whether `name`, which has the form MODEL@STEP, means a version of this run, and is not the name of another
 * run.
 */
static bool names_version(const struct stored_run *run, const char *name, uint64_t step)
{
	return (run_keeps(run, step) || step_before(run, step + 1) == step) &&
	       !stored_run_is_named(run->directory, name);
}

int stored_version_find(const char *directory, const struct stored_request *request, struct stored_version *ret_version,
			struct warnings *warnings, struct reason *reason)
{
	const char *at = strrchr(request->model, '@');
	const uint64_t step = at && at[1] ? strtoull(at + 1, NULL, 10) : NO_STEP;
	const struct stored_request kept = {.profile = request->profile, .step = &step};
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct stored_run run;
	bool is_kept = false;
	int code = 0;

	/* Try the name as MODEL@STEP first. If there is no such version, it may be a run's own name. */
	if (step != NO_STEP && at[1 + strspn(at + 1, "0123456789")] == '\0') {
		(void)snprintf(name, sizeof(name), "%.*s", (int)(at - request->model), request->model);
		is_kept =
			stored_run_open(&run, directory, name, NULL) == 0 && names_version(&run, request->model, step);
		if (is_kept)
			code = run_search(&run, &kept, ret_version, warnings, reason);
		stored_run_close(&run);
	}
	if (is_kept)
		return code;
	code = stored_run_open(&run, directory, request->model, reason);
	if (code == 0)
		code = run_search(&run, request, ret_version, warnings, reason);
	stored_run_close(&run);
	return code;
}
