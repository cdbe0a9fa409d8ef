/*
 * Decides which state directories have the run. See stored_run.h.
 */
#include "client/stored/stored_run.h"

#include "client/files/input_file.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static const uint64_t ANY_STEP = NO_STEP - 1;

bool stored_run_exists(const char *directory, const char *model)
{
	struct paths children = {.items = NULL};
	bool exists = stored_node_exists(directory, model);

	if (!exists)
		(void)paths_list(&children, directory, NULL);
	for (uint64_t i = 0; i < children.count && !exists; i++)
		exists = stored_node_exists(children.items[i], model);
	paths_finish(&children);
	return exists;
}

static int nodes_read(struct stored_run *run, struct reason *reason)
{
	struct paths children = {.items = NULL};
	int code = paths_list(&children, run->directory, reason);

	run->nodes = calloc(children.count + 1, sizeof(*run->nodes));
	if (!run->nodes)
		code = -ENOMEM;
	for (uint64_t i = 0; i <= children.count && code == 0; i++) {
		const char *path = i < children.count ? children.items[i] : run->directory;

		if (stored_node_exists(path, run->model))
			code = stored_node_init(&run->nodes[run->node_count++], path, run->model);
	}
	paths_finish(&children);
	return code;
}

/*
 * Returns when the version in the node's newest checkpoint was published. Nodes are ordered by this time, because steps
 * of different runs cannot be compared, and copying a directory changes its files' times.
 */
static uint64_t published_us(const struct stored_node *node)
{
	return node->head ? node->head->manifest->summary.published_us : 0;
}

static int node_compare(const void *left, const void *right)
{
	const struct stored_node *a = left, *b = right;

	if (a->role != b->role)
		return a->role > b->role ? -1 : 1;
	if (!a->head != !b->head)
		return a->head ? -1 : 1;
	if (published_us(a) != published_us(b))
		return published_us(a) > published_us(b) ? -1 : 1;
	return strcmp(a->path, b->path);
}

/*
 * Returns whether two nodes are replicas in one DDP job. Such nodes share no run id, so it compares their parameters at
 * a common step.
 */
static bool is_replica(struct stored_node *node, struct stored_node *newest)
{
	for (uint64_t i = 0; i < node->checkpoints.count; i++) {
		struct stored_checkpoint *own = &node->checkpoints.items[i];

		for (uint64_t j = 0; j < newest->checkpoints.count; j++) {
			struct stored_checkpoint *other = &newest->checkpoints.items[j];
			struct reason ignored;

			if (own->name.step != other->name.step)
				continue;
			if (stored_checkpoint_load(own, &ignored) || stored_checkpoint_load(other, &ignored))
				continue;
			/*
			 * Compare only the latest common step, because different runs may start from the same weights.
			 */
			return own->manifest->fingerprint == other->manifest->fingerprint;
		}
	}
	return false;
}

/* Returns the job's lineage, or the daemon's own if the run has never been on several nodes. */
static const struct lineage *lineage_of(const struct stored_checkpoint *checkpoint)
{
	return checkpoint->job.count > 0 ? &checkpoint->job : &checkpoint->manifest->lineage;
}

/*
 * Returns the last step that two nodes share in the job's lineage, ANY_STEP if they are on the same branch, or NO_STEP
 * if no shared step is known.
 */
static uint64_t shared_step(const struct stored_node *one, const struct stored_node *other)
{
	if (!one->head || !other->head || one->head->job.count + other->head->job.count == 0)
		return NO_STEP;
	return lineage_shared(lineage_of(one->head), lineage_of(other->head), ANY_STEP);
}

/* Returns how a node relates to the run of `newest`, the node with the newest checkpoint. */
static enum stored_role role_of(struct stored_node *node, struct stored_node *newest)
{
	/* If no node has a checkpoint yet, all count as current. The marks of their snapshots are compared later. */
	if (node == newest || !newest->head)
		return ROLE_CURRENT;
	if (shared_step(node, newest) != NO_STEP)
		return shared_step(node, newest) == ANY_STEP ? ROLE_CURRENT : ROLE_FORMER;
	if (!node->head || node->head->mark.run != newest->head->mark.run)
		return ROLE_UNRELATED;
	if (newest->head->mark.run == 0 && newest->head->mark.node_count == 1)
		return is_replica(node, newest) ? ROLE_CURRENT : ROLE_UNRELATED;
	return node->head->mark.launch == newest->head->mark.launch ? ROLE_CURRENT : ROLE_FORMER;
}

int stored_run_open(struct stored_run *run, const char *directory, const char *model, struct reason *reason)
{
	int code;

	*run = (struct stored_run){.directory = directory, .model = model, .first_step = UINT64_MAX};
	if (access(directory, R_OK | X_OK) < 0)
		return reason_set(reason, -errno, "%s: cannot read the directory: %s", input_file_name(directory),
				  status_text(-errno));
	code = nodes_read(run, reason);
	if (code)
		return code;
	if (run->node_count == 0)
		return reason_set(
			reason, STATUS_ENOMODEL,
			"%s has no checkpoint of '%s'. Check the name, and that the path is emad's state directory "
			"(or holds those of all nodes). A new job first saves after ten minutes by default",
			input_file_name(directory), model);
	qsort(run->nodes, run->node_count, sizeof(*run->nodes), node_compare);
	for (struct stored_node *node = run->nodes; node < run->nodes + run->node_count; node++) {
		node->role = role_of(node, run->nodes);
		if (node->role != ROLE_UNRELATED && node->damage)
			return reason_set(reason, node->damage,
					  "%s. To read an earlier step instead, move that checkpoint out of the "
					  "state directory",
					  node->damage_reason.text);
		if (node->role == ROLE_CURRENT && stored_node_first_step(node) < run->first_step)
			run->first_step = stored_node_first_step(node);
	}
	qsort(run->nodes, run->node_count, sizeof(*run->nodes), node_compare);
	return 0;
}

void stored_run_close(struct stored_run *run)
{
	for (uint32_t i = 0; i < run->node_count; i++)
		stored_node_finish(&run->nodes[i]);
	free(run->nodes);
}

bool stored_run_is_named(const char *directory, const char *model)
{
	struct stored_run run;
	const int code = stored_run_open(&run, directory, model, NULL);
	const bool exists = code == 0 && !(run.nodes->head && run.nodes->head->manifest->is_scored);

	stored_run_close(&run);
	return exists;
}

bool stored_run_steps(const struct stored_run *run, const struct stored_node *node, uint64_t *ret_step_max)
{
	/*
	 * A node that has left the job does not know which of its steps a resume has abandoned, so use the lineage of a
	 * current node.
	 */
	const uint64_t shared = shared_step(node, run->nodes);

	*ret_step_max = node->role == ROLE_CURRENT ? UINT64_MAX : shared != NO_STEP ? shared : run->first_step;
	return node->role != ROLE_UNRELATED && *ret_step_max > 0;
}

/* Whether a launch that `own` lacks has begun on the same branch as `step` but before it, and got to where `own`
 * resumed next. */
static bool has_bypassed(const struct stored_node *other, const struct lineage *own, uint64_t step)
{
	const struct lineage *theirs = lineage_of(other->head);
	uint64_t begin = 0;
	uint32_t at = 0;

	for (; at < own->count && own->branches[at].last_step < step; at++)
		begin = own->branches[at].last_step;
	for (uint32_t i = 0; at + 1 < own->count && i < theirs->count; i++) {
		const uint64_t fork = i > 0 ? theirs->branches[i - 1].last_step : stored_node_first_step(other);
		const uint64_t end = i + 1 < theirs->count ? theirs->branches[i].last_step : other->head->name.step;
		bool is_known = false;

		for (uint32_t j = 0; j < own->count; j++)
			is_known |= own->branches[j].id == theirs->branches[i].id;
		if (!is_known && begin < fork && fork < step && end >= own->branches[at].last_step)
			return true;
	}
	return false;
}

/* Whether a node's last checkpoint was published between `node`'s kept version of a step and the last one of `last`. */
static bool is_between(const struct stored_run *run, const struct stored_node *other, const struct stored_node *node,
		       const struct stored_node *last, uint64_t step)
{
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct stored_node kept;
	bool is_later;

	(void)snprintf(name, sizeof(name), "%.200s@%" PRIu64, run->model, step);
	is_later = stored_node_init(&kept, node->path, name) == 0 && kept.head &&
		   published_us(&kept) < published_us(other);
	stored_node_finish(&kept);
	return is_later && published_us(other) < published_us(last);
}

bool stored_run_has_step(const struct stored_run *run, const struct stored_node *node, uint64_t step)
{
	/* A node that has left the job does not know where the job has resumed since. */
	const bool has_left = node->role == ROLE_FORMER && shared_step(node, run->nodes) != NO_STEP;
	const struct stored_node *last = has_left ? run->nodes : node;
	uint64_t step_max;

	if (!stored_run_steps(run, node, &step_max) || step > step_max)
		return false;
	for (const struct stored_node *other = run->nodes; other < run->nodes + run->node_count; other++)
		if (other != node && other->head && has_bypassed(other, lineage_of(last->head), step) &&
		    (other->role == ROLE_CURRENT || is_between(run, other, node, last, step)))
			return false;
	return true;
}

bool stored_run_settles(const struct stored_node *other, const struct stored_node *node, uint64_t step)
{
	const struct lineage *own = lineage_of(node->head), *theirs;

	if (!other->head || other->head->manifest->unproven_step >= step || stored_node_first_step(other) >= step ||
	    other->head->name.step < step)
		return false;
	theirs = lineage_of(other->head);
	/* A node that has stopped in one of the launches before that step knows no more than the one that doubts. */
	for (uint32_t i = 0; theirs->count > 0 && i + 1 < own->count; i++) {
		if (own->branches[i].id == theirs->branches[theirs->count - 1].id)
			return false;
		if (own->branches[i].last_step >= step)
			break;
	}
	return true;
}

bool stored_run_has_nodes(const struct stored_run *run)
{
	uint32_t count = 0;

	for (uint32_t i = 0; i < run->node_count; i++)
		count += run->nodes[i].role != ROLE_UNRELATED;
	return !run->nodes->head || count >= run->nodes->head->mark.count;
}

int stored_run_refuse(const struct stored_run *run, const char *cause, struct reason *reason)
{
	const char *directory = input_file_name(run->directory);

	for (const struct stored_node *node = run->nodes; node < run->nodes + run->node_count; node++)
		if (node->damage)
			return reason_set(reason, node->damage, "%s: %s; %s", directory, cause,
					  node->damage_reason.text);
	for (const struct stored_node *node = run->nodes; node < run->nodes + run->node_count; node++)
		if (node->role == ROLE_UNRELATED && node->head)
			return reason_set(reason, STATUS_EMANIFEST,
					  "cannot read the EMA in %s: %s. %s and %s hold different runs, so move the "
					  "unwanted one to another directory",
					  directory, cause, input_file_name(node->path),
					  input_file_name(run->nodes->path));
	return reason_set(reason, STATUS_EMANIFEST,
			  "cannot read the EMA in %s: %s. Pass the directory that holds all nodes' state "
			  "directories, including those of nodes that have left the run",
			  directory, cause);
}
