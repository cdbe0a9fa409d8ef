/*
 * Reads the marks of shards, and compares them. See shard.h.
 */
#include "client/join/shard.h"

#include "client/files/json_slice.h"
#include "proto/tensor/convert.h"
#include "proto/wire/layout.h"

#include <inttypes.h>
#include <math.h>
#include <string.h>

enum { NODE_COUNT_MAX = 1 << 20, STEPS_COUNT = 16 };

/* A skipped step changes SHARD_STEPS_TENSOR by about (1 - decay) / 2. Rounding errors stay far below this tolerance. */
static const double STEPS_TOLERANCE = 1e-6;

static struct json_slice metadata_of(const struct safetensors *contents, const char *key)
{
	return json_slice_of(safetensors_metadata_get(contents, key));
}

static uint64_t hash_of(struct json_slice value)
{
	return value.bytes > 0 ? layout_checksum(value.text, value.bytes) : 0;
}

/* Returns whether a version's values were loaded or rolled back at its own step, rather than averaged there. */
static bool is_restored(const struct safetensors *contents)
{
	const struct json_slice step = metadata_of(contents, "emad.step");
	struct json_slice history = metadata_of(contents, "emad.history"), entry;
	bool found = false;

	while (json_slice_next(&history, &entry)) {
		const struct json_slice change = json_slice_member(entry, "change");

		if (!json_slice_is(change, "\"schedule\"") && !json_slice_is(change, "\"started\""))
			found = json_slice_equal(json_slice_member(entry, "step"), step);
	}
	return found;
}

int shard_init(struct shard *shard, const char *name, const struct safetensors *contents, struct reason *reason)
{
	const struct json_slice mark = json_slice_member(metadata_of(contents, "emad.attributes"), "emad.nodes");
	const struct json_slice launch = json_slice_member(mark, "launch");
	const uint64_t node = json_slice_number(json_slice_member(mark, "node"), 0);
	const uint64_t node_count = json_slice_number(json_slice_member(mark, "nodes"), 1);
	const uint64_t index = json_slice_number(json_slice_member(mark, "shard"), node);
	const uint64_t count = json_slice_number(json_slice_member(mark, "shards"), node_count);
	const bool is_node_valid = node < node_count && node_count <= NODE_COUNT_MAX;
	const bool is_index_valid = index < count && count <= node_count;

	if (!is_node_valid || !is_index_valid)
		return reason_set(reason, STATUS_ECORRUPT,
				  "%s is damaged: its sharding metadata (emad.nodes) is invalid. Use another "
				  "checkpoint",
				  name);
	shard->name = name;
	shard->contents = contents;
	shard->mark = (struct shard_mark){
		.run = hash_of(json_slice_member(mark, "id")),
		.launch = hash_of(launch),
		.node = (uint32_t)node,
		.node_count = (uint32_t)node_count,
		.index = (uint32_t)index,
		.count = (uint32_t)count,
		.has_launch = launch.bytes > 0,
		.is_copy = json_slice_is(json_slice_member(mark, "copy"), "true"),
		.is_restored = is_restored(contents),
		.is_unfinished = json_slice_member(metadata_of(contents, "emad.metadata"), "emad.unfinished").bytes > 0,
		.partial_step = json_slice_number(metadata_of(contents, "emad.partial_step"), 0),
	};
	return 0;
}

bool shard_lineage(const struct safetensors *contents, struct lineage *ret_lineage)
{
	return shard_lineage_parse(metadata_of(contents, "emad.attributes"), ret_lineage);
}

bool shard_lineage_parse(struct json_slice attributes, struct lineage *ret_lineage)
{
	const struct json_slice mark = json_slice_member(attributes, "emad.nodes");
	char text[LINEAGE_TEXT_BYTES];

	return json_slice_string(json_slice_member(mark, "lineage"), text, sizeof(text)) && text[0] &&
	       lineage_parse(text, strlen(text), ret_lineage);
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
