/*
 * Adds up safetensors files. See blend.h.
 *
 * The tensors are written in the order of the new file. Neighbours that lie one behind the other in every input are one run, so
 * that ten thousand small tensors cost a handful of reads. A run is worked through in chunks: each input's chunk is read, widened
 * to double and added with its weight; then the sums are narrowed and written. So memory is three buffers of a chunk, and what
 * the inputs' headers say is kept only where it differs.
 */
#include "client/sums/blend.h"

#include "client/files/file_layout.h"
#include "client/files/input_file.h"
#include "client/files/output_file.h"
#include "client/files/output_name.h"
#include "client/sums/blend_metadata.h"
#include "client/sums/mean.h"
#include "client/sums/merge_rules.h"
#include "proto/format/safetensors_tied.h"
#include "proto/util/sentence.h"

#include <assert.h>
#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

enum {
	CHUNK_ELEMENTS = 512 * 1024, /* 4 MiB of doubles */
	CHUNK_BYTES = CHUNK_ELEMENTS * 8,
};

static const uint64_t ABSENT = UINT64_MAX; /* the offset of a tensor in a shard that does not have it */

struct input {
	struct input_file source;
	bool is_open;
	struct joined_files *joined; /* owned; instead of source, for a snapshot of several nodes */
	uint64_t data_offset;
	uint64_t *offsets; /* owned; where each entry of the newest file begins in this one, after data_offset; NULL: as in the newest */
	enum dtype *dtypes; /* owned; of each entry of the newest file in this one; NULL: as in the newest */
};

struct blender {
	const struct blend *blend;
	const char *path;
	struct input *inputs;         /* owned; of blend->input_count */
	struct safetensors *contents; /* owned; of the newest input */
	struct file_layout *layout;   /* owned */
	enum emad_merge_rule *rules;  /* owned; for each entry */
	struct mean_term *terms;      /* owned; for each input */
	double *sums;                 /* owned; CHUNK_ELEMENTS */
	uint8_t *raw, *result;        /* owned; CHUNK_BYTES */
	uint64_t done_bytes, total_bytes;
};

/* The tensors first to end-1 of the layout: in every input they lie one behind the other, with one dtype and one rule. */
struct run {
	uint32_t first, end;
	uint64_t elements;
	enum dtype from, to;
	enum emad_merge_rule rule;
};

/* A part of a run that fits into the buffers. */
struct chunk {
	struct blender *blender;
	const struct run *run;
	uint64_t begin;
	size_t count;
	struct reason *reason;
};

/* ---- what the inputs hold ------------------------------------------------------------------------------------- */

static const struct safetensors_entry *entry_of(const struct blender *blender, uint32_t tensor)
{
	return &blender->contents->entries[blender->layout->tensors[tensor].index];
}

/* Where an entry begins in an input, counted from the end of the header. */
static uint64_t entry_offset(const struct blender *blender, uint32_t input, uint32_t entry)
{
	const uint64_t *offsets = blender->inputs[input].offsets;

	return offsets ? offsets[entry] : blender->contents->entries[entry].offset - blender->contents->data_offset;
}

static enum dtype entry_dtype(const struct blender *blender, uint32_t input, uint32_t entry)
{
	const enum dtype *dtypes = blender->inputs[input].dtypes;

	return dtypes ? dtypes[entry] : blender->contents->entries[entry].dtype;
}

/* Whether an input takes part in the sum of an entry. */
static bool is_added(const struct blender *blender, uint32_t input, uint32_t entry)
{
	return blender->blend->inputs[input].weight != 0 && entry_offset(blender, input, entry) != ABSENT;
}

int blend_tensor_check(const char *path, const struct safetensors_entry *wanted, const struct safetensors_entry *found,
                       struct reason *reason)
{
	path = input_file_name(path);
	if (!found)
		return reason_set(reason, STATUS_EMANIFEST,
		                  "%s has no tensor '%.*s': only files with the same tensors can be averaged", path,
		                  sentence_name_bytes(wanted->name), wanted->name);
	if (merge_rules_dtypes_fit(safetensors_dtype_name(found), safetensors_dtype_name(wanted)) &&
	    found->dimension_count == wanted->dimension_count &&
	    memcmp(found->extents, wanted->extents, wanted->dimension_count * sizeof(*wanted->extents)) == 0)
		return 0;
	return reason_set(reason, STATUS_EMANIFEST,
	                  "%s has '%.*s' as %s %s, but another file has it as %s %s: only files with the same "
	                  "tensors can be averaged", path,
	                  sentence_name_bytes(wanted->name), wanted->name, safetensors_dtype_name(found),
	                  sentence_shape(found->extents, found->dimension_count).text, safetensors_dtype_name(wanted),
	                  sentence_shape(wanted->extents, wanted->dimension_count).text);
}

/* Refuses tensors that the newest input lacks, unless they are further names of tensors that it has. */
static int further_check(struct blender *blender, uint32_t index, const struct safetensors *contents, struct reason *reason)
{
	const uint32_t count = blender->contents->entry_count;
	int code = safetensors_tie(blender->contents, contents);

	for (uint32_t i = 0; i < contents->entry_count && code == 0; i++) {
		const char *name = contents->entries[i].name;

		if (!safetensors_find(blender->contents, name))
			code = reason_set(reason, STATUS_EMANIFEST,
			                  "%s has a tensor '%.*s', which the newest file lacks: only files with the "
			                  "same tensors can be averaged",
			                  input_file_name(blender->blend->inputs[index].path), sentence_name_bytes(name),
			                  name);
	}
	if (code != -ENOMEM)
		safetensors_untie(blender->contents, count);
	return code;
}

/* Checks that an input has the tensors of the newest input. Keeps their places and dtypes, if those differ. */
static int input_compare(struct blender *blender, uint32_t index, const struct safetensors *contents,
                         struct reason *reason)
{
	const struct safetensors *wanted = blender->contents;
	uint64_t *offsets = calloc((size_t)wanted->entry_count + 1, sizeof(*offsets));
	enum dtype *dtypes = calloc((size_t)wanted->entry_count + 1, sizeof(*dtypes));
	bool differs = false;
	int code = offsets && dtypes ? 0 : -ENOMEM;

	for (uint32_t i = 0; i < wanted->entry_count && code == 0; i++) {
		const struct safetensors_entry *entry = &wanted->entries[i];
		const struct safetensors_entry *found = safetensors_find(contents, entry->name);

		if (found || !blender->blend->are_shards)
			code = blend_tensor_check(blender->blend->inputs[index].path, entry, found, reason);
		if (code == 0) {
			offsets[i] = found ? found->offset - contents->data_offset : ABSENT;
			dtypes[i] = found ? found->dtype : entry->dtype;
			differs |= offsets[i] != entry->offset - wanted->data_offset || dtypes[i] != entry->dtype;
		}
	}
	if (code == 0 && !blender->blend->are_shards && contents->entry_count > wanted->entry_count)
		code = further_check(blender, index, contents, reason);
	if (code || !differs) {
		free(offsets);
		free(dtypes);
		return code;
	}
	blender->inputs[index].offsets = offsets;
	blender->inputs[index].dtypes = dtypes;
	return 0;
}

/* The shards of all inputs together count for the limit on open files, and inputs of one layout share their plan. */
static int shards_open(struct blender *blender, uint32_t index, uint32_t open_count, struct safetensors **ret_contents,
                       struct reason *reason)
{
	const struct shard_files *shards = blender->blend->inputs[index].shards;
	struct input *input = &blender->inputs[index];
	const int code = joined_files_open(shards, index < open_count / shards->count, NULL, &input->joined, ret_contents, reason);

	if (code == 0 && index > 0 && input[-1].joined)
		joined_files_share(input->joined, input[-1].joined);
	return code;
}

static int input_open(struct blender *blender, uint32_t index, struct reason *reason)
{
	const struct blend *blend = blender->blend;
	const uint32_t open_count = blend->open_count ? blend->open_count : BLEND_OPEN_COUNT;
	struct input *input = &blender->inputs[index];
	struct safetensors *contents;
	int code;

	if (blend->inputs[index].shards && blend->inputs[index].shards->count > 0) {
		code = shards_open(blender, index, open_count, &contents, reason);
	} else {
		code = input_file_open(blend->inputs[index].path, index < open_count, &input->source, reason);
		input->is_open = code == 0;
		if (code == 0)
			code = input_file_header(&input->source, &contents, reason);
	}
	if (code)
		return code;
	input->data_offset = contents->data_offset;
	/* The libraries that load a directory know only the stored names. */
	if (blend->are_shards)
		safetensors_untie(contents, contents->stored_count);
	if (index == blend->newest) {
		blender->contents = contents;
		return 0;
	}
	/* A file of another library has tied weights once, and does not say so. */
	code = blend->are_shards || !blend->is_merge ? 0 : safetensors_tie(contents, blender->contents);
	if (code == 0)
		code = input_compare(blender, index, contents, reason);
	safetensors_destroy(contents);
	return code;
}

static int inputs_open(struct blender *blender, struct reason *reason)
{
	/* The newest input comes first, because the others are compared with it. */
	int code = input_open(blender, blender->blend->newest, reason);

	for (uint32_t i = 0; i < blender->blend->input_count && code == 0; i++) {
		if (i != blender->blend->newest)
			code = input_open(blender, i, reason);
	}
	return code;
}

/* ---- which tensors are added up ------------------------------------------------------------------------------- */

static int entry_read(struct blender *blender, uint32_t input, uint32_t entry, uint64_t offset, void *bytes,
                      size_t byte_count, struct reason *reason)
{
	if (blender->inputs[input].joined)
		return joined_files_read(blender->inputs[input].joined, entry_offset(blender, input, entry) + offset, bytes,
		                         byte_count, reason);
	return input_file_read(&blender->inputs[input].source,
	                       blender->inputs[input].data_offset + entry_offset(blender, input, entry) + offset, bytes,
	                       byte_count, reason);
}

/* Whether an entry is the same in the newest input and its twin. Mostly the first kilobytes tell. */
static int twins_compare(struct blender *blender, uint32_t entry, bool *ret_is_same, struct reason *reason)
{
	const uint64_t bytes = blender->contents->entries[entry].bytes;
	uint64_t done = 0, piece = 4096;
	int code = 0;

	while (done < bytes && code == 0) {
		if (piece > bytes - done)
			piece = bytes - done;
		code = entry_read(blender, blender->blend->newest, entry, done, blender->raw, piece, reason);
		if (code == 0)
			code = entry_read(blender, blender->blend->twin, entry, done, blender->result, piece, reason);
		if (code == 0 && memcmp(blender->raw, blender->result, piece) != 0) {
			*ret_is_same = false;
			return 0;
		}
		done += piece;
		piece = CHUNK_BYTES;
	}
	if (code == 0)
		*ret_is_same = true;
	return code;
}

static int entries_sort_out(struct blender *blender, struct reason *reason)
{
	const struct blend *blend = blender->blend;
	int code = 0;

	if (blend->is_merge)
		return merge_rules_inspect(blend->inputs[blend->newest].path, blender->contents, blender->rules, NULL, reason);
	for (uint32_t i = 0; i < blender->contents->entry_count && code == 0; i++) {
		const enum dtype dtype = blender->contents->entries[i].dtype;
		bool is_copied = !dtype_is_float(dtype);

		if (!is_copied && blend->twin != UINT32_MAX && entry_dtype(blender, blend->twin, i) == dtype)
			code = twins_compare(blender, i, &is_copied, reason);
		blender->rules[i] = is_copied ? EMAD_MERGE_NEWEST : EMAD_MERGE_MEAN;
	}
	return code;
}

/* ---- runs ----------------------------------------------------------------------------------------------------- */

/* Whether tensor `next` of the layout begins where the one before it ends and has its dtype, in every input that has either. */
static bool is_behind(const struct blender *blender, uint32_t next)
{
	const uint32_t a = blender->layout->tensors[next - 1].index, b = blender->layout->tensors[next].index;
	const struct safetensors_entry *before = &blender->contents->entries[a];
	const uint64_t elements = before->bytes / dtype_bytes(before->dtype);

	for (uint32_t i = 0; i < blender->blend->input_count; i++) {
		const uint64_t offset = entry_offset(blender, i, a);
		const enum dtype dtype = entry_dtype(blender, i, a);

		if (entry_dtype(blender, i, b) != dtype ||
		    entry_offset(blender, i, b) != (offset == ABSENT ? ABSENT : offset + elements * dtype_bytes(dtype)))
			return false;
	}
	return true;
}

/* Whether a merge compares the inputs' values of this tensor, which then needs a run of its own. */
static bool is_lora_a(const struct blender *blender, uint32_t tensor)
{
	return blender->blend->is_merge && mean_is_lora_a(entry_of(blender, tensor)->name);
}

static struct run run_from(const struct blender *blender, uint32_t first)
{
	const struct file_layout_tensor *tensors = blender->layout->tensors;
	const struct safetensors_entry *entry = entry_of(blender, first);
	struct run run = {
		.first = first, .from = entry->dtype, .to = tensors[first].dtype,
		.rule = blender->rules[tensors[first].index],
	};
	uint32_t i = first;

	do {
		run.elements += entry_of(blender, i)->bytes / dtype_bytes(run.from);
		i++;
	} while (i < blender->layout->tensor_count && tensors[i].dtype == run.to &&
	         blender->rules[tensors[i].index] == run.rule && is_behind(blender, i) &&
	         !is_lora_a(blender, first) && !is_lora_a(blender, i));
	run.end = i;
	return run;
}

/* The name of the tensor that has an element of a chunk, for error sentences. */
static const char *chunk_name(void *context, size_t index)
{
	const struct chunk *chunk = context;
	const struct blender *blender = chunk->blender;
	const struct run *run = chunk->run;
	uint64_t element = chunk->begin + index;
	uint32_t i = run->first;

	for (; i + 1 < run->end; i++) {
		const uint64_t elements = entry_of(blender, i)->bytes / dtype_bytes(run->from);

		if (element < elements)
			break;
		element -= elements;
	}
	return entry_of(blender, i)->name;
}

/* ---- adding up ------------------------------------------------------------------------------------------------ */

static int progress_tell(const struct blender *blender, struct reason *reason)
{
	if (blender->blend->progress &&
	    blender->blend->progress(blender->blend->context, blender->done_bytes, blender->total_bytes))
		return reason_set(reason, -ECANCELED, "writing %s was stopped after %" PRIu64 " of %" PRIu64 " bytes",
		                  input_file_name(blender->path), blender->done_bytes, blender->total_bytes);
	return 0;
}

/* The emad_merge_reader of a chunk. */
static int chunk_read(void *context, size_t term, const void **ret_values)
{
	const struct chunk *chunk = context;
	struct blender *blender = chunk->blender;
	const uint32_t input = (uint32_t)term, entry = blender->layout->tensors[chunk->run->first].index;
	const uint64_t element_bytes = dtype_bytes(blender->terms[input].dtype);
	const uint64_t begin = chunk->begin * element_bytes, bytes = chunk->count * element_bytes;
	const uint64_t first = blender->inputs[input].data_offset + entry_offset(blender, input, entry);
	const int code = entry_read(blender, input, entry, begin, blender->raw, bytes, chunk->reason);

	if (code)
		return code;
	if (blender->inputs[input].is_open)
		input_file_prefetch(&blender->inputs[input].source, first + begin + bytes, bytes);
	*ret_values = blender->raw;
	return 0;
}

/* How many inputs are read for an entry. */
static uint32_t read_count(const struct blender *blender, uint32_t entry)
{
	uint32_t count = 0;

	for (uint32_t input = 0; input < blender->blend->input_count; input++)
		count += is_added(blender, input, entry);
	return blender->rules[entry] == EMAD_MERGE_MEAN ? count : 1;
}

static int run_write(struct blender *blender, const struct output_file *target, const struct run *run,
                     struct reason *reason)
{
	const struct blend *blend = blender->blend;
	const uint32_t entry = blender->layout->tensors[run->first].index;
	struct chunk chunk = {.blender = blender, .run = run, .reason = reason};
	struct mean mean = {
		.rule = run->rule, .terms = blender->terms, .term_count = blend->input_count, .newest = blend->newest,
		.dtype = run->to, .read = chunk_read, .name = chunk_name, .context = &chunk, .sums = blender->sums,
		.is_lora_a = is_lora_a(blender, run->first),
	};

	for (uint32_t i = 0; i < blend->input_count; i++)
		blender->terms[i] = (struct mean_term){blend->inputs[i].path, entry_dtype(blender, i, entry),
		                                       is_added(blender, i, entry) ? blend->inputs[i].weight : 0};
	for (; chunk.begin < run->elements; chunk.begin += CHUNK_ELEMENTS) {
		const uint64_t left = run->elements - chunk.begin;
		int code;

		mean.element_count = chunk.count = left < CHUNK_ELEMENTS ? (size_t)left : CHUNK_ELEMENTS;
		code = mean_compute(&mean, blender->result, reason);
		blender->done_bytes += chunk.count * dtype_bytes(run->from) * read_count(blender, entry);
		if (code == 0)
			code = progress_tell(blender, reason);
		if (code == 0)
			code = output_file_write(target, blender->result, chunk.count * dtype_bytes(run->to), reason);
		if (code)
			return code;
		if (chunk.count == CHUNK_ELEMENTS)
			output_file_start_writeback(target);
	}
	return 0;
}

/* ---- the whole file ------------------------------------------------------------------------------------------- */

static void total_count(struct blender *blender)
{
	for (uint32_t i = 0; i < blender->contents->entry_count; i++)
		blender->total_bytes += blender->contents->entries[i].bytes * read_count(blender, i);
}

static int blender_prepare(struct blender *blender, struct reason *reason)
{
	const struct blend *blend = blender->blend;
	struct safetensors_metadata *metadata = NULL;
	uint32_t metadata_count;
	int code;

	blender->inputs = calloc(blend->input_count, sizeof(*blender->inputs));
	blender->sums = malloc(CHUNK_ELEMENTS * sizeof(*blender->sums));
	blender->raw = malloc(CHUNK_BYTES);
	blender->result = malloc(CHUNK_BYTES);
	blender->terms = calloc(blend->input_count, sizeof(*blender->terms));
	if (!blender->inputs || !blender->terms || !blender->sums || !blender->raw || !blender->result)
		return -ENOMEM;
	code = inputs_open(blender, reason);
	if (code)
		return code;
	blender->rules = calloc((size_t)blender->contents->entry_count + 1, sizeof(*blender->rules));
	if (!blender->rules)
		return -ENOMEM;
	code = entries_sort_out(blender, reason);
	if (code == 0)
		code = blend_metadata_create(blender->contents, blend->metadata, blend->metadata_count, &metadata, &metadata_count);
	if (code == 0)
		code = file_layout_create_own(blender->contents, blend->dtype, metadata, metadata_count, &blender->layout, reason);
	free(metadata);
	if (code == 0)
		total_count(blender);
	return code;
}

static void blender_finish(struct blender *blender)
{
	for (uint32_t i = 0; blender->inputs && i < blender->blend->input_count; i++) {
		if (blender->inputs[i].is_open)
			input_file_close(&blender->inputs[i].source);
		joined_files_close(blender->inputs[i].joined);
		free(blender->inputs[i].offsets);
		free(blender->inputs[i].dtypes);
	}
	free(blender->inputs);
	safetensors_destroy(blender->contents);
	file_layout_destroy(blender->layout);
	free(blender->rules);
	free(blender->terms);
	free(blender->sums);
	free(blender->raw);
	free(blender->result);
}

static int target_fill(struct blender *blender, struct output_file *target, struct reason *reason)
{
	/* The first call comes before there is a file. After it a program can stop the work on an interrupt, and the file is removed. */
	int code = progress_tell(blender, reason);

	if (code == 0)
		code = output_file_begin(target, reason);
	if (code)
		return code;
	code = output_file_write(target, blender->layout->header, blender->layout->header_bytes, reason);
	for (uint32_t i = 0; i < blender->layout->tensor_count && code == 0;) {
		const struct run run = run_from(blender, i);

		code = run_write(blender, target, &run, reason);
		i = run.end;
	}
	if (code == 0)
		code = output_file_sync(target, reason);
	if (code == 0)
		code = output_file_commit(target, reason);
	if (code)
		output_file_abandon(target);
	return code;
}

int blend_write(const struct blend *blend, const char *path, uint64_t *ret_file_bytes, struct reason *reason)
{
	struct blender blender = {.blend = blend, .path = path};
	struct output_file target;
	int code;

	assert(blend->newest < blend->input_count);
	assert(blend->dtype == DTYPE_COUNT || dtype_is_float(blend->dtype));
	code = output_name_check(path, reason);
	if (code == 0)
		code = output_file_open(path, &target, reason);
	if (code)
		return code;
	code = blender_prepare(&blender, reason);
	if (code == 0)
		code = target_fill(&blender, &target, reason);
	if (code == 0 && ret_file_bytes)
		*ret_file_bytes = blender.layout->file_bytes;
	blender_finish(&blender);
	output_file_close(&target);
	return code;
}
