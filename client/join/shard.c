/*
 * Reads the marks of shards, and compares them. See shard.h.
 */
#include "client/join/shard.h"

#include "proto/format/json_text.h"
#include "proto/tensor/convert.h"
#include "proto/wire/layout.h"

#include <inttypes.h>
#include <math.h>
#include <string.h>

enum { NODE_COUNT_MAX = 1 << 20, STEPS_COUNT = 16 };

/* A skipped step changes SHARD_STEPS_TENSOR by about (1 - decay) / 2. Rounding errors stay far below this tolerance. */
static const double STEPS_TOLERANCE = 1e-6;

static int metadata_parse(const struct safetensors *contents, const char *key, json_t **ret_value)
{
	return json_text_parse_optional(safetensors_metadata_get(contents, key), ret_value);
}

/* Returns a number that is equal for equal ids, whether they are strings or integers, and 0 for a missing one. */
static uint64_t hash_of(const json_t *id)
{
	const json_int_t number = json_integer_value(id);

	if (json_is_string(id))
		return layout_checksum(json_string_value(id), json_string_length(id));
	return id ? layout_checksum(&number, sizeof(number)) : 0;
}

/* Returns whether a version's values were loaded or rolled back at its own step, rather than averaged there. */
static bool is_restored(const json_t *history, uint64_t step)
{
	for (size_t i = json_array_size(history); i-- > 0;) {
		const json_t *entry = json_array_get(history, i);
		const char *change = member_string(entry, "change");

		if (strcmp(change, "schedule") != 0 && strcmp(change, "started") != 0)
			return member_number(entry, "step", NO_STEP) == step;
	}
	return false;
}

/* Reads the attribute emad.nodes. Returns whether it is valid. */
static bool mark_get(const json_t *nodes, struct shard_mark *ret_mark)
{
	const json_t *launch = json_object_get(nodes, "launch");
	const uint64_t node = member_number(nodes, "node", 0), node_count = member_number(nodes, "nodes", 1);
	const uint64_t index = member_number(nodes, "shard", node), count = member_number(nodes, "shards", node_count);
	const bool is_node_valid = node < node_count && node_count <= NODE_COUNT_MAX;
	const bool is_index_valid = index < count && count <= node_count;

	*ret_mark = (struct shard_mark){
		.run = hash_of(json_object_get(nodes, "id")),
		.launch = hash_of(launch),
		.node = (uint32_t)node,
		.node_count = (uint32_t)node_count,
		.index = (uint32_t)index,
		.count = (uint32_t)count,
		.has_launch = launch != NULL,
		.is_copy = member_is_true(nodes, "copy"),
	};
	return is_node_valid && is_index_valid;
}

int shard_init(struct shard *shard, const char *name, const struct safetensors *contents, struct reason *reason)
{
	json_t *attributes, *history = NULL, *metadata = NULL;
	int code = metadata_parse(contents, "emad.attributes", &attributes);

	if (code == 0)
		code = metadata_parse(contents, "emad.history", &history);
	if (code == 0)
		code = metadata_parse(contents, "emad.metadata", &metadata);
	if (code == 0 && !mark_get(json_object_get(attributes, "emad.nodes"), &shard->mark))
		code = reason_set(reason, STATUS_ECORRUPT,
				  "%s is damaged: its sharding metadata (emad.nodes) is invalid. Use another "
				  "checkpoint",
				  name);
	shard->name = name;
	shard->contents = contents;
	shard->mark.is_restored = is_restored(history, safetensors_metadata_number(contents, "emad.step"));
	shard->mark.is_unfinished = json_object_get(metadata, "emad.unfinished") != NULL;
	shard->mark.partial_step = safetensors_metadata_number(contents, "emad.partial_step");
	json_decref(attributes);
	json_decref(history);
	json_decref(metadata);
	return code;
}

int shard_lineage(const struct safetensors *contents, struct lineage *ret_lineage)
{
	json_t *attributes;
	const int code = metadata_parse(contents, "emad.attributes", &attributes);

	shard_lineage_get(attributes, ret_lineage);
	json_decref(attributes);
	return code;
}

void shard_lineage_get(const json_t *attributes, struct lineage *ret_lineage)
{
	const char *text = member_string(json_object_get(attributes, "emad.nodes"), "lineage");

	if (!lineage_parse(text, strlen(text), ret_lineage))
		ret_lineage->count = 0;
}

/* ---- choosing ---------------------------------------------------------------------------------------------------- */

static bool is_same_layout(const struct shard_mark *one, const struct shard_mark *other)
{
	return one->run == other->run && one->node_count == other->node_count && one->count == other->count;
}

bool shard_marks_match(const struct shard_mark *one, const struct shard_mark *other)
{
	/*
	 * A resume gives its new launch id only to the shards that it restores. The others keep the old id until the
	 * next update.
	 */
	const bool is_same_launch = one->launch == other->launch || one->is_restored || other->is_restored;

	return is_same_layout(one, other) && is_same_launch;
}

int shards_mismatch(const struct shard *one, const struct shard *other, struct reason *reason)
{
	if (one->mark.run != other->mark.run)
		return reason_set(reason, STATUS_EMANIFEST,
				  "%s has a shard of a different run than %s, so the two cannot be joined: use the "
				  "shards of one run",
				  other->name, one->name);
	return reason_set(reason, STATUS_EMANIFEST,
			  "the shards in %s and %s cannot be joined: two jobs have continued this run separately. "
			  "Use the shards of one job",
			  other->name, one->name);
}

static bool is_usable(const struct shard *shard, const struct shard *anchor)
{
	return shard_marks_match(&shard->mark, &anchor->mark) && !shard->mark.is_unfinished;
}

static bool has_node(const struct shard *shards, uint32_t count, const struct shard *anchor, uint32_t node)
{
	for (uint32_t i = 0; i < count; i++)
		if (shards[i].mark.node == node && is_usable(&shards[i], anchor))
			return true;
	return false;
}

/* Explains why no usable shard has the number `index`, and returns the error for shards_choose. */
static int missing_explain(const struct shard *shards, uint32_t count, const struct shard *anchor, uint32_t index,
			   struct reason *reason)
{
	uint32_t node = index; /* Start at `index`, because no node with a lower number can hold that shard. */

	for (uint32_t i = 0; i < count; i++) {
		const struct shard_mark *mark = &shards[i].mark;

		if (mark->index == index && is_same_layout(mark, &anchor->mark) && !mark->is_unfinished)
			return shards_mismatch(anchor, &shards[i], reason);
	}
	while (has_node(shards, count, anchor, node))
		node++;
	return reason_set(reason, STATUS_ENOVERSION,
			  "the model is sharded over %" PRIu32 " nodes, and the shard of node %" PRIu32 " is missing",
			  anchor->mark.node_count, node);
}

int shards_choose(const struct shard *shards, uint32_t count, const struct shard *anchor, uint32_t *chosen,
		  struct reason *reason)
{
	/*
	 * Prefer the anchor to its equals. The marks of unsharded versions always match, even if one of them is of
	 * another run, or of a step that a resume has abandoned.
	 */
	const struct shard *preferred = anchor->mark.is_unfinished ? NULL : anchor;

	for (uint32_t index = 0; index < anchor->mark.count; index++) {
		const struct shard *found = preferred && preferred->mark.index == index ? preferred : NULL;

		/*
		 * Replicas may have different buffers. Take the lowest node, because a single daemon would have the
		 * first rank's buffers too.
		 */
		for (const struct shard *shard = shards; shard < shards + count; shard++) {
			const bool is_first = !found || shard->mark.node < found->mark.node;

			if (shard->mark.index == index && is_first && is_usable(shard, anchor))
				found = shard;
		}
		if (!found)
			return missing_explain(shards, count, anchor, index, reason);
		chosen[index] = (uint32_t)(found - shards);
		/* A restored shard matches any launch, but the others must match each other. */
		if (anchor->mark.is_restored)
			anchor = found;
	}
	return 0;
}

/* ---- warnings ---------------------------------------------------------------------------------------------------- */

struct steps {
	double values[STEPS_COUNT]; /* All are 0 if the shard lacks SHARD_STEPS_TENSOR. */
};

static int steps_read(const struct shard *shards, uint32_t index, shard_reader *read, void *context,
		      struct steps *ret_steps, struct reason *reason)
{
	const struct safetensors *contents = shards[index].contents;
	const struct safetensors_entry *entry = safetensors_find(contents, SHARD_STEPS_TENSOR);
	double raw[STEPS_COUNT];
	int code;

	*ret_steps = (struct steps){{0}};
	if (!entry || !dtype_is_float(entry->dtype) || entry->bytes != STEPS_COUNT * dtype_bytes(entry->dtype))
		return 0;
	code = read(context, index, entry->offset - contents->data_offset, raw, entry->bytes, reason);
	if (code == 0)
		convert_elements(entry->dtype, raw, DTYPE_F64, ret_steps->values, STEPS_COUNT);
	return code;
}

static bool steps_differ(const struct steps *one, const struct steps *other)
{
	for (int i = 0; i < STEPS_COUNT; i++)
		if (fabs(one->values[i] - other->values[i]) > STEPS_TOLERANCE)
			return true;
	return false;
}

static void marks_warn(const struct shard *shards, uint32_t count, struct warnings *warnings)
{
	const struct shard_mark *first = &shards->mark, *latest = first;
	bool is_uneven = false;

	if (first->node_count > 1 && !first->has_launch)
		warnings_add(warnings,
			     "cannot verify that all shards come from the same job, because an older emad wrote them. "
			     "This matters only if two jobs have resumed the same checkpoint");
	if (first->node > 0)
		warnings_add(warnings,
			     "node 0 is missing, so its part of the EMA is read from its replica, node %" PRIu32 ". "
			     "Buffers such as BatchNorm statistics may differ from node 0's",
			     first->node);
	for (uint32_t i = 1; i < count; i++) {
		is_uneven |= shards[i].mark.partial_step != first->partial_step;
		if (shards[i].mark.partial_step > latest->partial_step)
			latest = &shards[i].mark;
	}
	if (is_uneven)
		warnings_add(warnings,
			     "parts of this EMA lack an update: node %" PRIu32 " has skipped tensors with NaN or "
			     "infinite values at step %" PRIu64 ", while other nodes averaged theirs. Evaluate this "
			     "EMA before you rely on it",
			     latest->node, latest->partial_step);
}

int shards_warn(const struct shard *shards, uint32_t count, shard_reader *read, void *context,
		struct warnings *warnings, struct reason *reason)
{
	struct steps first, other;
	int code = steps_read(shards, 0, read, context, &first, reason);

	marks_warn(shards, count, warnings);
	for (uint32_t i = 1; i < count && code == 0; i++) {
		code = steps_read(shards, i, read, context, &other, reason);
		if (code == 0 && steps_differ(&first, &other)) {
			warnings_add(warnings,
				     "node %" PRIu32 " and node %" PRIu32 " have not averaged the same steps: one "
				     "has skipped a step, or has lost its shard and started again. Evaluate this EMA "
				     "before you rely on it",
				     shards->mark.node, shards[i].mark.node);
			break;
		}
	}
	return code;
}
