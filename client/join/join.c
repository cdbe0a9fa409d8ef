/*
 * Plans a join: groups the shards' entries by the tensor that they belong to, checks that each tensor is complete, and
 * assigns its offset in the joined file.
 *
 * The joined file orders its tensors as the shards do, so reading it sequentially also reads each shard sequentially.
 */
#include "client/join/join.h"

#include "client/join/box.h"
#include "client/join/join_inner.h"
#include "proto/util/array.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* A piece is an entry of a shard that has its own data, unlike an alias of tied weights. */
struct piece {
	const struct safetensors_entry *entry;
	size_t name_bytes; /* the length of the entry's name without its box */
	size_t sequence;   /* the position among the entries of all shards */
	uint32_t shard;
};

/* A group lists the pieces of one tensor. */
struct group {
	const struct piece *pieces;
	size_t count;
};

/* Holds the working state of join_create. It owns all its arrays except `shards`. */
struct planner {
	const struct shard *shards;
	bool has_boxes; /* This is false for an unsharded model, whose names may only look as if they had boxes. */
	struct join *join;
	struct piece *pieces;
	struct group *groups;
	struct join_tie *ties;
	struct safetensors_row *rows; /* one for each of the join's tensors; the names are owned */
	size_t piece_count, group_count, tie_count;
};

static int names_compare(const char *one, size_t one_bytes, const char *other, size_t other_bytes)
{
	const int order = memcmp(one, other, one_bytes < other_bytes ? one_bytes : other_bytes);

	return order ? order : (one_bytes > other_bytes) - (one_bytes < other_bytes);
}

/* Works like box_parse, but treats every entry of an unsharded model as a whole tensor. */
static size_t entry_locate(const struct planner *planner, const struct safetensors_entry *entry, struct box *ret_box,
			   uint64_t ret_shape[DIMENSION_COUNT_MAX])
{
	struct safetensors_entry unnamed = *entry;
	char none[] = "";

	if (planner->has_boxes)
		return box_parse(entry, ret_box, ret_shape);
	unnamed.name = none;
	box_parse(&unnamed, ret_box, ret_shape);
	return strlen(entry->name);
}

static size_t whole_name_bytes(const struct planner *planner, const struct safetensors_entry *entry)
{
	uint64_t shape[DIMENSION_COUNT_MAX];
	struct box box;

	return entry_locate(planner, entry, &box, shape);
}

/* ---- grouping ---------------------------------------------------------------------------------------------------- */

static void tie_add(struct planner *planner, const struct safetensors *contents, const struct safetensors_entry *entry)
{
	const struct safetensors_entry *own = contents->entries;

	while (own->offset != entry->offset || own->bytes != entry->bytes)
		own++;
	planner->ties[planner->tie_count++] = (struct join_tie){
		.name = entry->name,
		.name_bytes = whole_name_bytes(planner, entry),
		.own_name = own->name,
		.own_name_bytes = whole_name_bytes(planner, own),
	};
}

static void shard_add(struct planner *planner, uint32_t shard)
{
	const struct safetensors *contents = planner->shards[shard].contents;
	uint64_t end = contents->data_offset;

	for (uint32_t i = 0; i < contents->entry_count; i++) {
		const struct safetensors_entry *entry = &contents->entries[i];

		/*
		 * Entries are sorted by offset, with the aliases of tied weights last, so only an alias can point
		 * backwards.
		 */
		if (entry->bytes > 0 && entry->offset < end) {
			tie_add(planner, contents, entry);
			continue;
		}
		end += entry->bytes;
		if (planner->has_boxes && strcmp(entry->name, SHARD_STEPS_TENSOR) == 0)
			continue;
		planner->pieces[planner->piece_count] = (struct piece){
			.entry = entry,
			.name_bytes = whole_name_bytes(planner, entry),
			.sequence = planner->piece_count,
			.shard = shard,
		};
		planner->piece_count++;
	}
}

static int piece_names_compare(const struct piece *one, const struct piece *other)
{
	return names_compare(one->entry->name, one->name_bytes, other->entry->name, other->name_bytes);
}

static int piece_compare(const void *left, const void *right)
{
	const struct piece *a = left, *b = right;
	const int order = piece_names_compare(a, b);

	return order ? order : (a->sequence > b->sequence) - (a->sequence < b->sequence);
}

/* Orders tensors as image.h does: wide dtypes come first, so that every tensor is aligned. */
static int group_compare(const void *left, const void *right)
{
	const struct piece *a = ((const struct group *)left)->pieces, *b = ((const struct group *)right)->pieces;
	const enum dtype one = a->entry->dtype, other = b->entry->dtype;

	if (dtype_bytes(one) != dtype_bytes(other))
		return dtype_bytes(one) > dtype_bytes(other) ? -1 : 1;
	if (one != other)
		return one < other ? -1 : 1;
	return (a->sequence > b->sequence) - (a->sequence < b->sequence);
}

static int tie_compare(const void *left, const void *right)
{
	const struct join_tie *a = left, *b = right;

	return names_compare(a->name, a->name_bytes, b->name, b->name_bytes);
}

static void groups_make(struct planner *planner)
{
	size_t distinct_count = 0;

	qsort(planner->pieces, planner->piece_count, sizeof(*planner->pieces), piece_compare);
	for (size_t i = 0; i < planner->piece_count; i++) {
		if (i == 0 || piece_names_compare(&planner->pieces[i - 1], &planner->pieces[i]) != 0)
			planner->groups[planner->group_count++].pieces = &planner->pieces[i];
		planner->groups[planner->group_count - 1].count++;
	}
	qsort(planner->groups, planner->group_count, sizeof(*planner->groups), group_compare);

	qsort(planner->ties, planner->tie_count, sizeof(*planner->ties), tie_compare);
	for (size_t i = 0; i < planner->tie_count; i++)
		if (i == 0 || tie_compare(&planner->ties[distinct_count - 1], &planner->ties[i]) != 0)
			planner->ties[distinct_count++] = planner->ties[i];
	planner->tie_count = distinct_count;
}

/*
 * Returns whether a group is only an alias of tied weights. On a node whose box is empty, an alias shares no bytes, so
 * shard_add has taken it for a separate tensor.
 */
static bool is_further_name(const struct planner *planner, const struct group *group)
{
	const struct join_tie wanted = {.name = group->pieces->entry->name, .name_bytes = group->pieces->name_bytes};

	for (size_t i = 0; i < group->count; i++)
		if (group->pieces[i].entry->bytes > 0)
			return false;
	return bsearch(&wanted, planner->ties, planner->tie_count, sizeof(wanted), tie_compare) != NULL;
}

/* ---- tensors ----------------------------------------------------------------------------------------------------- */

static int numbers_add(struct join *join, const uint64_t *numbers, uint64_t count)
{
	for (uint64_t i = 0; i < count; i++) {
		uint64_t *grown = array_grow(join->numbers, join->number_count, &join->number_capacity, sizeof(*grown));

		if (!grown)
			return -ENOMEM;
		join->numbers = grown;
		join->numbers[join->number_count++] = numbers[i];
	}
	return 0;
}

/* Finds the boxes of a tensor's pieces, and checks that all agree on its dtype and shape. */
static int boxes_locate(const struct planner *planner, const struct group *group, struct box *boxes,
			uint64_t ret_shape[DIMENSION_COUNT_MAX], struct reason *reason)
{
	const struct safetensors_entry *first = group->pieces->entry;

	entry_locate(planner, first, boxes, ret_shape);
	for (size_t i = 0; i < group->count; i++) {
		const struct safetensors_entry *entry = group->pieces[i].entry;
		const char *shard = planner->shards[group->pieces[i].shard].name;
		const bool is_same_type =
			entry->dtype == first->dtype && entry->dimension_count == first->dimension_count;
		uint64_t shape[DIMENSION_COUNT_MAX];

		if (entry->foreign)
			return reason_set(reason, STATUS_ECORRUPT,
					  "cannot assemble the whole model: %s has a tensor of dtype %s, which emad "
					  "does not support",
					  shard, entry->foreign);
		entry_locate(planner, entry, &boxes[i], shape);
		if (!is_same_type || memcmp(shape, ret_shape, sizeof(shape)) != 0)
			return reason_set(reason, STATUS_EMANIFEST,
					  "%s has tensor '%.*s' with another dtype or shape than %s, so these shards "
					  "cannot be joined: use the shards of one run",
					  shard, sentence_name_bytes(entry->name), entry->name,
					  planner->shards[group->pieces->shard].name);
	}
	return 0;
}

static int boxes_add(struct planner *planner, const struct group *group, const struct box *boxes, const bool *is_needed)
{
	struct join *join = planner->join;
	int code = 0;

	for (size_t i = 0; i < group->count && code == 0; i++) {
		const struct piece *piece = &group->pieces[i];

		if (!is_needed[i])
			continue;
		join->boxes[join->box_count++] = (struct join_box){
			.shard = piece->shard,
			.offset = piece->entry->offset - planner->shards[piece->shard].contents->data_offset,
			.bytes = piece->entry->bytes,
			.place = join->number_count,
		};
		code = numbers_add(join, boxes[i].offsets, piece->entry->dimension_count);
		if (code == 0)
			code = numbers_add(join, boxes[i].extents, piece->entry->dimension_count);
	}
	return code;
}

/* Appends a tensor to the plan and to the header. The caller adds its boxes. */
static int tensor_begin(struct planner *planner, const struct piece *first, const uint64_t *shape,
			struct reason *reason)
{
	const struct safetensors_entry *entry = first->entry;
	struct join *join = planner->join;
	uint64_t bytes = dtype_bytes(entry->dtype);
	bool overflows = false;
	char *name;

	for (uint32_t d = 0; d < entry->dimension_count; d++)
		overflows |= __builtin_mul_overflow(bytes, shape[d], &bytes);
	if (overflows || bytes > INT64_MAX / 2 - join->data_bytes)
		return reason_set(reason, STATUS_ELIMIT,
				  "the model is too large: its size in bytes overflows at tensor '%.*s'. A shard's "
				  "file may be damaged: check it with emactl's verify command",
				  sentence_name_bytes(entry->name), entry->name);
	name = strndup(entry->name, first->name_bytes);
	if (!name)
		return -ENOMEM;
	planner->rows[join->tensor_count] = (struct safetensors_row){
		.name = name,
		.dtype = dtype_name(entry->dtype),
		.dimension_count = entry->dimension_count,
		.begin = join->data_bytes,
		.end = join->data_bytes + bytes,
	};
	join->tensors[join->tensor_count++] = (struct join_tensor){
		.offset = join->data_bytes,
		.bytes = bytes,
		.element_bytes = dtype_bytes(entry->dtype),
		.dimension_count = entry->dimension_count,
		.shape = join->number_count,
		.first_box = join->box_count,
	};
	join->data_bytes += bytes;
	return numbers_add(join, shape, entry->dimension_count);
}

static int tensor_add(struct planner *planner, const struct group *group, struct reason *reason)
{
	struct join *join = planner->join;
	struct join_tensor *tensor = &join->tensors[join->tensor_count];
	const struct safetensors_row *row = &planner->rows[join->tensor_count];
	struct box *boxes = calloc(group->count, sizeof(*boxes));
	bool *is_needed = calloc(group->count, sizeof(*is_needed));
	uint64_t shape[DIMENSION_COUNT_MAX];
	int code = boxes && is_needed ? boxes_locate(planner, group, boxes, shape, reason) : -ENOMEM;

	if (code == 0)
		code = tensor_begin(planner, group->pieces, shape, reason);
	if (code == 0 && tensor->bytes > 0)
		code = boxes_cover(boxes, group->count, shape, row->dimension_count, is_needed);
	if (code == -ENOENT)
		code = reason_set(reason, STATUS_EMANIFEST,
				  "a part of tensor '%.*s' is in none of the shards, so the whole model cannot be "
				  "assembled: include the daemons or state directories of all nodes",
				  sentence_name_bytes(row->name), row->name);
	if (code == -E2BIG)
		code = reason_set(reason, STATUS_ELIMIT,
				  "cannot assemble the whole model from its shards: too many shards of tensor '%.*s' "
				  "overlap. Check that all shards come from one run",
				  sentence_name_bytes(row->name), row->name);
	if (code == 0)
		code = boxes_add(planner, group, boxes, is_needed);
	tensor->box_count = join->box_count - tensor->first_box;
	free(is_needed);
	free(boxes);
	return code;
}

/* ---- the plan ---------------------------------------------------------------------------------------------------- */

static int contents_make(struct planner *planner, struct safetensors **ret_contents, struct reason *reason)
{
	const struct join *join = planner->join;
	const struct join_header header = {
		.first = planner->shards->contents,
		.rows = planner->rows,
		.row_count = (uint32_t)join->tensor_count,
		.ties = planner->ties,
		.tie_count = planner->tie_count,
		.data_bytes = join->data_bytes,
	};

	/* The rows can point into `numbers` only now, because that array was reallocated while it grew. */
	for (uint64_t i = 0; i < join->tensor_count; i++)
		planner->rows[i].extents = join->numbers + join->tensors[i].shape;
	return join_header_parse(&header, ret_contents, reason);
}

static int planner_init(struct planner *planner, uint32_t shard_count)
{
	struct join *join = planner->join = calloc(1, sizeof(*join));
	size_t capacity = 1;

	if (!join)
		return -ENOMEM;
	for (uint32_t i = 0; i < shard_count; i++)
		capacity += planner->shards[i].contents->entry_count;
	join->reference_count = join->number_capacity = 1;
	join->numbers = calloc(1, sizeof(*join->numbers));
	join->boxes = calloc(capacity, sizeof(*join->boxes));
	planner->pieces = calloc(capacity, sizeof(*planner->pieces));
	planner->groups = calloc(capacity, sizeof(*planner->groups));
	planner->ties = calloc(capacity, sizeof(*planner->ties));
	if (!join->numbers || !join->boxes || !planner->pieces || !planner->groups || !planner->ties)
		return -ENOMEM;
	for (uint32_t i = 0; i < shard_count; i++)
		shard_add(planner, i);
	groups_make(planner);
	join->tensors = calloc(planner->group_count + 1, sizeof(*join->tensors));
	planner->rows = calloc(planner->group_count + 1, sizeof(*planner->rows));
	return join->tensors && planner->rows ? 0 : -ENOMEM;
}

static void planner_finish(struct planner *planner)
{
	for (size_t i = 0; planner->rows && i < planner->group_count; i++)
		free((char *)(uintptr_t)planner->rows[i].name);
	free(planner->rows);
	free(planner->ties);
	free(planner->groups);
	free(planner->pieces);
}

int join_create(const struct shard *shards, uint32_t shard_count, struct join **ret_join,
		struct safetensors **ret_contents, struct reason *reason)
{
	struct planner planner = {.shards = shards, .has_boxes = shard_count > 1 || shards->mark.node_count > 1};
	int code = planner_init(&planner, shard_count);

	for (size_t i = 0; i < planner.group_count && code == 0; i++)
		if (!is_further_name(&planner, &planner.groups[i]))
			code = tensor_add(&planner, &planner.groups[i], reason);
	if (code == 0)
		code = contents_make(&planner, ret_contents, reason);
	if (code == 0)
		*ret_join = planner.join;
	else
		join_destroy(planner.join);
	planner_finish(&planner);
	return code;
}

void join_destroy(struct join *join)
{
	if (!join || --join->reference_count > 0)
		return;
	free(join->tensors);
	free(join->boxes);
	free(join->numbers);
	free(join);
}

static bool joins_equal(const struct join *one, const struct join *other)
{
	const bool has_same_counts = one->tensor_count == other->tensor_count && one->box_count == other->box_count &&
				     one->number_count == other->number_count;

	return has_same_counts &&
	       memcmp(one->tensors, other->tensors, one->tensor_count * sizeof(*one->tensors)) == 0 &&
	       memcmp(one->boxes, other->boxes, one->box_count * sizeof(*one->boxes)) == 0 &&
	       memcmp(one->numbers, other->numbers, one->number_count * sizeof(*one->numbers)) == 0;
}

void join_share(struct join **join, struct join *other)
{
	if (!joins_equal(*join, other))
		return;
	other->reference_count++;
	join_destroy(*join);
	*join = other;
}
