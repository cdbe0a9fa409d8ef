/*
 * Joins random splits of random tensors, and compares any range of the result with the tensors that were split.
 */
#include "client/join/join.h"

#include "proto/format/safetensors_write.h"
#include "tests/run_suite.h"
#include "tests/unit/failing_heap.h"
#include "tests/unit/sweep.h"

#include <check.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { NODES_MAX = 5, TENSORS_MAX = 4, RANK_MAX = 4, EXTENT_MAX = 5, CUT_DEPTH_MAX = 4, ROWS_MAX = 256, ROUNDS = 1500 };
enum { TENSOR_BYTES_MAX = 8 * EXTENT_MAX * EXTENT_MAX * EXTENT_MAX * EXTENT_MAX };

struct whole {
	char name[24];
	enum dtype dtype;
	uint32_t rank;
	uint64_t shape[RANK_MAX], bytes;
	uint8_t values[TENSOR_BYTES_MAX];
};

struct part {
	uint64_t offsets[RANK_MAX], extents[RANK_MAX];
};

struct node {
	struct safetensors_row rows[ROWS_MAX];
	char names[ROWS_MAX][96];
	struct part parts[ROWS_MAX];
	uint32_t row_count;
	uint8_t data[3 * TENSORS_MAX * TENSOR_BYTES_MAX];
	uint64_t data_bytes;
	struct safetensors *contents;
};

static struct model {
	struct whole tensors[TENSORS_MAX];
	struct node nodes[NODES_MAX];
	struct shard shards[NODES_MAX];
	uint32_t tensor_count, node_count;
	bool drops_a_part; /* the next part with elements is given to no node */
} model;

static uint64_t element_count(const uint64_t *extents, uint32_t rank)
{
	uint64_t count = 1;

	for (uint32_t d = 0; d < rank; d++)
		count *= extents[d];
	return count;
}

static void name_write(const struct whole *whole, const struct part *part, char *name)
{
	name += sprintf(name, "%s", whole->name);
	if (memcmp(part->extents, whole->shape, whole->rank * sizeof(uint64_t)) == 0)
		return;
	for (uint32_t d = 0; d < whole->rank; d++)
		name += sprintf(name, "%c%" PRIu64 ":%" PRIu64, d ? ',' : '[', part->offsets[d],
				part->offsets[d] + part->extents[d]);
	for (uint32_t d = 0; d < whole->rank; d++)
		name += sprintf(name, "%s%" PRIu64, d ? "," : " of ", whole->shape[d]);
	sprintf(name, "]");
}

/* Copies a part to a node, element by element. */
static void part_give(struct node *node, const struct whole *whole, const struct part *part)
{
	const uint64_t width = dtype_bytes(whole->dtype), begin = node->data_bytes;
	char *name = node->names[node->row_count];

	name_write(whole, part, name);
	for (uint32_t i = 0; i < node->row_count; i++)
		if (strcmp(node->names[i], name) == 0)
			return;
	for (uint64_t i = 0; i < element_count(part->extents, whole->rank); i++) {
		uint64_t rest = i, index = 0, stride = 1;

		for (uint32_t d = whole->rank; d-- > 0; stride *= whole->shape[d]) {
			index += (part->offsets[d] + rest % part->extents[d]) * stride;
			rest /= part->extents[d];
		}
		memcpy(node->data + node->data_bytes, whole->values + index * width, width);
		node->data_bytes += width;
	}
	node->parts[node->row_count] = *part;
	node->rows[node->row_count] = (struct safetensors_row){
		name,  dtype_name(whole->dtype), node->parts[node->row_count].extents, whole->rank,
		begin, node->data_bytes};
	node->row_count++;
}

/* Cuts a part in two along any dimension, also so that one half is empty, until each piece goes to some node. */
static void part_split(const struct whole *whole, struct part part, unsigned depth)
{
	const uint32_t d = whole->rank ? (uint32_t)sweep_chance(whole->rank) : 0;
	struct part rest = part;

	if (whole->rank > 0 && depth < CUT_DEPTH_MAX && sweep_chance(4) > 0) {
		part.extents[d] = sweep_chance(part.extents[d] + 1);
		rest.offsets[d] += part.extents[d];
		rest.extents[d] -= part.extents[d];
		part_split(whole, part, depth + 1);
		part_split(whole, rest, depth + 1);
	} else if (model.drops_a_part && depth > 0 && element_count(part.extents, whole->rank) > 0 &&
		   element_count(part.extents, whole->rank) < element_count(whole->shape, whole->rank)) {
		model.drops_a_part = false;
	} else {
		part_give(&model.nodes[sweep_chance(model.node_count)], whole, &part);
	}
}

static void node_parse(uint32_t index, const char *attributes)
{
	struct node *node = &model.nodes[index];
	const struct safetensors_metadata metadata = {"emad.attributes", attributes};
	const struct safetensors_header header = {node->rows, node->row_count, &metadata, 1};
	const uint64_t header_bytes = safetensors_header_need(&header);
	struct reason reason = {""};
	uint8_t *bytes;

	ck_assert_int_eq(safetensors_header_create(&header, header_bytes, &bytes), 0);
	ck_assert_msg(
		safetensors_parse(bytes, header_bytes, header_bytes + node->data_bytes, &node->contents, &reason) == 0,
		"%s", reason.text);
	free(bytes);
	ck_assert_int_eq(shard_init(&model.shards[index], "node", node->contents, &reason), 0);
}

static void model_finish(void)
{
	for (uint32_t i = 0; i < NODES_MAX; i++) {
		safetensors_destroy(model.nodes[i].contents);
		model.nodes[i].contents = NULL;
		model.nodes[i].row_count = 0;
		model.nodes[i].data_bytes = 0;
	}
}

/* split_count: how often each tensor is split. More than once makes replicas that overlap in any way. */
static void model_make(uint64_t split_count)
{
	static const enum dtype DTYPES_USED[] = {DTYPE_F64, DTYPE_F32, DTYPE_BF16, DTYPE_I64, DTYPE_U8};

	model.node_count = 2 + (uint32_t)sweep_chance(NODES_MAX - 1);
	model.tensor_count = 1 + (uint32_t)sweep_chance(TENSORS_MAX);
	for (uint32_t t = 0; t < model.tensor_count; t++) {
		struct whole *whole = &model.tensors[t];
		struct part all = {.offsets = {0}};

		sprintf(whole->name, "layer[%" PRIu32 "].w", t);
		whole->dtype = DTYPES_USED[sweep_chance(sizeof(DTYPES_USED) / sizeof(*DTYPES_USED))];
		whole->rank = (uint32_t)sweep_chance(RANK_MAX + 1);
		for (uint32_t d = 0; d < whole->rank; d++)
			all.extents[d] = whole->shape[d] = sweep_chance(20) ? 1 + sweep_chance(EXTENT_MAX) : 0;
		whole->bytes = element_count(whole->shape, whole->rank) * dtype_bytes(whole->dtype);
		for (uint64_t i = 0; i < whole->bytes; i++)
			whole->values[i] = (uint8_t)sweep_chance(256);
		for (uint64_t i = 0; i < split_count; i++)
			part_split(whole, all, 0);
	}
	for (uint32_t i = 0; i < model.node_count; i++)
		node_parse(i, "{\"lr\":0.5}");
}

static int node_read(void *context, uint32_t index, uint64_t offset, void *bytes, size_t byte_count,
		     struct reason *reason)
{
	(void)context;
	if (index >= model.node_count || offset + byte_count > model.nodes[index].data_bytes)
		return reason_set(reason, STATUS_EINTERNAL, "a read is out of bounds");
	memcpy(bytes, model.nodes[index].data + offset, byte_count);
	return 0;
}

static void joined_check(const struct join *join, const struct safetensors *contents)
{
	static uint8_t wanted[TENSORS_MAX * TENSOR_BYTES_MAX], found[sizeof(wanted) + 1];
	const uint64_t data_bytes = contents->file_bytes - contents->data_offset;

	ck_assert_uint_eq(contents->entry_count, model.tensor_count);
	for (const struct whole *whole = model.tensors; whole < model.tensors + model.tensor_count; whole++) {
		const struct safetensors_entry *entry = safetensors_find(contents, whole->name);

		ck_assert(entry && entry->dtype == whole->dtype && entry->dimension_count == whole->rank);
		ck_assert(memcmp(entry->extents, whole->shape, whole->rank * sizeof(uint64_t)) == 0);
		ck_assert(entry->offset % dtype_bytes(entry->dtype) == 0);
		memcpy(wanted + (entry->offset - contents->data_offset), whole->values, whole->bytes);
	}
	for (int i = 0; i < 8; i++) {
		const uint64_t begin = i ? sweep_chance(data_bytes + 1) : 0;
		const uint64_t count = i ? sweep_chance(data_bytes - begin + 1) : data_bytes;

		memset(found, 0xa5, count + 1);
		ck_assert(join_read(join, begin, found, count, node_read, NULL, NULL) == 0);
		ck_assert(memcmp(found, wanted + begin, count) == 0 && found[count] == 0xa5);
	}
}

START_TEST(any_range_of_any_split_is_that_of_the_whole_tensors)
{
	sweep_seed();
	for (int round = 0; round < ROUNDS; round++) {
		struct safetensors *contents;
		struct reason reason = {""};
		struct join *join;

		model_make(1 + sweep_chance(3));
		ck_assert_msg(join_create(model.shards, model.node_count, &join, &contents, &reason) == 0, "%s",
			      reason.text);
		joined_check(join, contents);
		safetensors_destroy(contents);
		join_destroy(join);
		model_finish();
	}
}
END_TEST

START_TEST(any_missing_part_is_refused)
{
	unsigned refused_count = 0;

	sweep_seed();
	for (int round = 0; round < ROUNDS; round++) {
		struct safetensors *contents;
		struct join *join;

		model.drops_a_part = true;
		model_make(1);
		if (!model.drops_a_part) {
			ck_assert_int_eq(join_create(model.shards, model.node_count, &join, &contents, NULL),
					 STATUS_EMANIFEST);
			refused_count++;
		}
		model_finish();
	}
	model.drops_a_part = false;
	ck_assert_uint_gt(refused_count, ROUNDS / 10);
}
END_TEST

/* The first node has no row of w, so that the further name of its box looks like an empty tensor of its own. */
static void tied_model_make(void)
{
	struct whole *whole = &model.tensors[0];

	*whole = (struct whole){.name = "w", .dtype = DTYPE_U8, .rank = 2, .shape = {1, 4}, .values = "abcd"};
	model.node_count = 3;
	part_give(&model.nodes[0], whole, &(const struct part){{0, 0}, {0, 0}});
	part_give(&model.nodes[1], whole, &(const struct part){{0, 0}, {1, 1}});
	part_give(&model.nodes[2], whole, &(const struct part){{0, 1}, {1, 3}});
	node_parse(
		0,
		"{\"emad.tied\":{\"v[0:0,0:0 of 1,4]\":\"w[0:0,0:0 of 1,4]\"},\"lr\":1,\"emad.nodes\":{\"nodes\":3}}");
	node_parse(1, "{\"emad.tied\":{\"v[0:1,0:1 of 1,4]\":\"w[0:1,0:1 of 1,4]\"}}");
	node_parse(2, "{\"emad.tied\":{\"v[0:1,1:4 of 1,4]\":\"w[0:1,1:4 of 1,4]\"}}");
}

START_TEST(tied_weights_are_stored_once_and_the_mark_is_gone)
{
	struct safetensors *contents;
	struct join *join;

	tied_model_make();
	ck_assert_int_eq(join_create(model.shards, model.node_count, &join, &contents, NULL), 0);
	ck_assert_str_eq(safetensors_metadata_get(contents, "emad.attributes"),
			 "{\"lr\":1,\"emad.tied\":{\"v\":\"w\"}}");
	ck_assert_uint_eq(contents->file_bytes - contents->data_offset, 4);
	ck_assert_uint_eq(safetensors_find(contents, "v")->offset, safetensors_find(contents, "w")->offset);
	safetensors_destroy(contents);
	join_destroy(join);
	model_finish();
}
END_TEST

static int join_attempt(void *context)
{
	struct safetensors *contents;
	struct join *join;
	const int code = join_create(model.shards, model.node_count, &join, &contents, context);

	if (code == 0) {
		safetensors_destroy(contents);
		join_destroy(join);
	}
	return code;
}

START_TEST(every_allocation_may_fail)
{
	struct reason reason = {""};

	tied_model_make();
	ck_assert_uint_gt(failing_heap_sweep(join_attempt, &reason), 10);
	model_finish();
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("join");

	tcase_add_test(tcase, any_range_of_any_split_is_that_of_the_whole_tensors);
	tcase_add_test(tcase, any_missing_part_is_refused);
	tcase_add_test(tcase, tied_weights_are_stored_once_and_the_mark_is_gone);
	tcase_add_test(tcase, every_allocation_may_fail);
	return run_suite(suite_of(tcase));
}
