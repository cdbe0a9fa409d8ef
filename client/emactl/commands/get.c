/*
 * get: prints one tensor of an average as a summary for people, as numbers, or as a NumPy file.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/tensors/model_or_file.h"
#include "client/emactl/tensors/npy.h"
#include "client/emactl/tensors/numbers.h"
#include "client/emactl/terminal/file_progress.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"
#include "client/files/output_file.h"
#include "proto/tensor/convert.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { GET_STATS, GET_NPY, GET_OUTPUT, GET_PART };

enum { ATTEMPT_COUNT = 2, EDGE_COUNT = 3, DIGITS = 6 };

static const struct command_option GET_OPTIONS[] = {
	[GET_STATS] = {"stats", 0, NULL, "print only the statistics, without values"},
	[GET_NPY] = {"npy", 0, NULL, "write it as a NumPy file, to standard output without --output"},
	[GET_OUTPUT] = {"output", 'o', "FILE", "with --npy: the file to write; replaced if it exists"},
	[GET_PART] = {"part", 0, NULL, "for a multi-node model: use only this daemon's shard"},
	{0},
};

/* One attempt at a tensor. */
struct getting {
	const struct emactl *emactl;
	struct model_or_file operand;
	const struct safetensors_entry *entry; /* borrowed from operand */
	uint64_t element_count;
	struct summary summary;
	uint8_t edges[2 * EDGE_COUNT * sizeof(double)]; /* the first elements, then the last, as they are kept */
	uint32_t edge_count; /* how many elements edges has: all, if there are so few */
	bool is_file_written;         /* the output of --npy goes to a file; false: to standard output */
	struct output_file target;
	struct file_progress copying;
	uint8_t chunk[NUMBERS_CHUNK_COUNT * sizeof(double)];
	uint8_t converted[NUMBERS_CHUNK_COUNT * sizeof(double)];
};

static int elements_read(struct getting *getting, uint64_t first, size_t count, struct reason *reason)
{
	const uint64_t bytes = dtype_bytes(getting->entry->dtype);

	return model_or_file_read(&getting->operand, getting->entry->offset + first * bytes, getting->chunk, count * bytes,
	                          reason);
}

/* Calls take for each chunk of the tensor. */
static int elements_walk(struct getting *getting, int (*take)(struct getting *getting, size_t count, struct reason *reason),
                         struct reason *reason)
{
	const uint64_t bytes = dtype_bytes(getting->entry->dtype);
	int code = 0;

	for (uint64_t done = 0; done < getting->element_count && !code;) {
		const uint64_t left = getting->element_count - done;
		const size_t count = left < NUMBERS_CHUNK_COUNT ? (size_t)left : NUMBERS_CHUNK_COUNT;

		code = elements_read(getting, done, count, reason);
		/* The check comes before the chunk is used: what has gone to standard output cannot be taken back. */
		if (!code)
			code = model_or_file_check(&getting->operand, reason);
		if (!code)
			code = take(getting, count, reason);
		done += count;
		if (!code && file_progress_progress(&getting->copying, done * bytes, getting->entry->bytes))
			code = reason_set(reason, -ECANCELED, "stopped");
	}
	return code;
}

/* ---- what a person reads -------------------------------------------------------------------------------------- */

static int summary_take(struct getting *getting, size_t count, struct reason *reason)
{
	(void)reason;
	summary_add(&getting->summary, getting->entry->dtype, getting->chunk, count);
	return 0;
}

static int edges_read(struct getting *getting, struct reason *reason)
{
	const uint64_t count = getting->element_count, bytes = dtype_bytes(getting->entry->dtype);
	const bool is_short = count <= 2 * EDGE_COUNT;
	const size_t first = is_short ? (size_t)count : EDGE_COUNT;
	int code = elements_read(getting, 0, first, reason);

	if (code)
		return code;
	memcpy(getting->edges, getting->chunk, first * bytes);
	getting->edge_count = (uint32_t)first;
	if (is_short)
		return model_or_file_check(&getting->operand, reason);
	code = elements_read(getting, count - EDGE_COUNT, EDGE_COUNT, reason);
	if (code)
		return code;
	memcpy(getting->edges + EDGE_COUNT * bytes, getting->chunk, EDGE_COUNT * bytes);
	getting->edge_count = 2 * EDGE_COUNT;
	return model_or_file_check(&getting->operand, reason);
}

/* Reads one of the edges as a double. Returns an integer in full, because the largest are beyond a double. */
static int64_t value_read(const struct getting *getting, uint32_t index, double *ret_value)
{
	const enum dtype dtype = getting->entry->dtype;
	const uint8_t *element = getting->edges + index * dtype_bytes(dtype);
	int64_t integer;

	numbers_widen(dtype, element, 1, ret_value);
	if (dtype != DTYPE_I64)
		return dtype_is_float(dtype) ? 0 : (int64_t)*ret_value;
	memcpy(&integer, element, sizeof(integer));
	return integer;
}

static struct formatted format_value(const struct getting *getting, uint32_t index)
{
	struct formatted figure;
	double value;
	const int64_t integer = value_read(getting, index, &value);

	if (dtype_is_float(getting->entry->dtype))
		return format_real(value, DIGITS);
	if (getting->entry->dtype == DTYPE_BOOL)
		snprintf(figure.text, sizeof(figure.text), "%s", integer ? "True" : "False");
	else
		snprintf(figure.text, sizeof(figure.text), "%" PRId64, integer);
	return figure;
}

static void values_print(const struct getting *getting)
{
	printf("[");
	for (uint32_t i = 0; i < getting->edge_count; i++)
		printf("%s%s%s", i ? ", " : "",
		       i == EDGE_COUNT && getting->element_count > 2 * EDGE_COUNT ? "..., " : "",
		       format_value(getting, i).text);
	printf("]\n");
}

static void number_row(struct table *table, const char *name, const char *value)
{
	table_cell(table, TABLE_HEAD, "%s", name);
	table_cell(table, TABLE_PLAIN, "%s", value);
}

static int numbers_print(const struct getting *getting)
{
	static const struct table_column COLUMNS[2] = {{0}};
	const struct summary *summary = &getting->summary;
	const bool is_any = summary->finite_count > 0;
	const int digits = DIGITS + 3;
	struct table *table = table_create(COLUMNS, 2);
	int code;

	table_cell(table, TABLE_HEAD, "elements");
	table_cell(table, TABLE_PLAIN, "%" PRIu64, summary->element_count);
	number_row(table, "min", is_any ? format_real(summary->minimum, digits).text : "-");
	number_row(table, "max", is_any ? format_real(summary->maximum, digits).text : "-");
	number_row(table, "mean", is_any ? format_real(summary->mean, digits).text : "-");
	number_row(table, "std", is_any ? format_real(summary_deviation(summary), digits).text : "-");
	table_cell(table, TABLE_HEAD, "zeros");
	table_cell(table, TABLE_PLAIN, "%" PRIu64, summary->zero_count);
	table_cell(table, TABLE_HEAD, "nan");
	table_cell(table, summary->nan_count ? TABLE_BAD : TABLE_PLAIN, "%" PRIu64, summary->nan_count);
	table_cell(table, TABLE_HEAD, "infinite");
	table_cell(table, summary->infinite_count ? TABLE_WARN : TABLE_PLAIN, "%" PRIu64, summary->infinite_count);
	code = table_print(table, stdout, getting->emactl->is_colour);
	table_destroy(table);
	return code ? output_error(getting->emactl, code, "not enough memory to print the numbers") : 0;
}

static int summary_print(const struct getting *getting)
{
	const struct safetensors_entry *entry = getting->entry;

	if (!getting->emactl->values[GET_STATS] && !getting->emactl->is_quiet) {
		table_write_safe(stdout, entry->name);
		printf(": %s %s of ", dtype_name(entry->dtype), sentence_shape(entry->extents, entry->dimension_count).text);
		model_or_file_print(&getting->operand);
		putchar('\n');
	}
	if (!getting->emactl->values[GET_STATS])
		values_print(getting);
	return getting->emactl->is_quiet && !getting->emactl->values[GET_STATS] ? 0 : numbers_print(getting);
}

/* ---- what a program reads ------------------------------------------------------------------------------------- */

static json_t *tensor_answer(const struct getting *getting)
{
	const struct safetensors_entry *entry = getting->entry;

	return json_pack("{s:o, s:o, s:s, s:o, s:o}",
	                 "of", model_or_file_answer(&getting->operand), "name", answer_text(entry->name),
	                 "dtype", dtype_name(entry->dtype), "shape", answer_numbers(entry->extents, entry->dimension_count),
	                 "elements", answer_number(getting->element_count));
}

static json_t *edge_answer(const struct getting *getting, uint32_t begin, uint32_t end)
{
	json_t *edge = json_array();

	for (uint32_t i = begin; i < end; i++) {
		double value;
		const int64_t integer = value_read(getting, i, &value);

		if (dtype_is_float(getting->entry->dtype))
			answer_append(&edge, answer_real(value));
		else
			answer_append(&edge, getting->entry->dtype == DTYPE_BOOL ? json_boolean(integer) : json_integer(integer));
	}
	return edge;
}

static json_t *summary_answer(const struct getting *getting)
{
	const struct summary *summary = &getting->summary;
	const uint32_t half = getting->element_count > 2 * EDGE_COUNT ? EDGE_COUNT : getting->edge_count;
	const bool is_any = summary->finite_count > 0, has_edges = !getting->emactl->values[GET_STATS];

	return answer_add(tensor_answer(getting), json_pack("{s:o, s:o, s:o, s:o, s:o, s:o, s:o, s:o*, s:o*}",
	                                                    "min", is_any ? answer_real(summary->minimum) : json_null(),
	                                                    "max", is_any ? answer_real(summary->maximum) : json_null(),
	                                                    "mean", is_any ? answer_real(summary->mean) : json_null(),
	                                                    "std", is_any ? answer_real(summary_deviation(summary)) : json_null(),
	                                                    "zeros", answer_number(summary->zero_count),
	                                                    "nan", answer_number(summary->nan_count),
	                                                    "infinite", answer_number(summary->infinite_count),
	                                                    "first", has_edges ? edge_answer(getting, 0, half) : NULL,
	                                                    "last", has_edges ? edge_answer(getting, half, getting->edge_count) : NULL));
}

static int summary_get(struct getting *getting, struct reason *reason)
{
	int code = elements_walk(getting, summary_take, reason);

	if (!code)
		code = edges_read(getting, reason);
	return code;
}

/* ---- NumPy ---------------------------------------------------------------------------------------------------- */

static int bytes_put(const struct getting *getting, const void *bytes, size_t count, struct reason *reason)
{
	if (getting->is_file_written)
		return output_file_write(&getting->target, bytes, count, reason);
	/* output_finish reports at the end what could not be written. */
	fwrite(bytes, 1, count, stdout);
	return output_is_broken() ? reason_set(reason, -EPIPE, "standard output is closed") : 0;
}

static int npy_take(struct getting *getting, size_t count, struct reason *reason)
{
	const enum dtype from = getting->entry->dtype, to = npy_dtype(from);

	convert_elements(from, getting->chunk, to, getting->converted, count);
	return bytes_put(getting, getting->converted, count * dtype_bytes(to), reason);
}

static int npy_write(struct getting *getting, struct reason *reason)
{
	char header[NPY_HEADER_BYTES_MAX];
	const size_t bytes = npy_header(getting->entry->dtype, getting->entry->extents, getting->entry->dimension_count,
	                                header);
	int code = bytes_put(getting, header, bytes, reason);

	return code ? code : elements_walk(getting, npy_take, reason);
}

static int npy_file(struct getting *getting, const char *path, struct reason *reason)
{
	struct output_file *target = &getting->target;
	int code = output_file_open(path, target, reason);

	if (code)
		return code;
	/* After this call an interrupt lets the temporary file be removed. */
	file_progress_progress(&getting->copying, 0, getting->entry->bytes);
	getting->is_file_written = true;
	code = output_file_begin(target, reason);
	if (!code) {
		code = npy_write(getting, reason);
		if (!code)
			code = output_file_sync(target, reason);
		if (!code)
			code = output_file_commit(target, reason);
		if (code)
			output_file_abandon(target);
	}
	output_file_close(target);
	return code;
}

static void npy_report(const struct getting *getting)
{
	const struct emactl *emactl = getting->emactl;
	const struct safetensors_entry *entry = getting->entry;
	const char *path = emactl->values[GET_OUTPUT], *dtype = dtype_name(npy_dtype(entry->dtype));

	if (npy_dtype(entry->dtype) != entry->dtype)
		output_note(emactl,
			    "NumPy has no %s, so the tensor was written as %s",
			    dtype_name(entry->dtype), dtype);
	if (emactl->is_json && path) {
		output_answer(emactl, answer_add(tensor_answer(getting), json_pack(
			"{s:o, s:s}", "file", answer_text(path), "file_dtype", dtype)));
	} else if (path && !emactl->is_quiet) {
		table_write_safe(stdout, path);
		printf(": %s %s\n", dtype, sentence_shape(entry->extents, entry->dimension_count).text);
	}
}

/* ---- the command ---------------------------------------------------------------------------------------------- */

/* Prints or writes the tensor that tensor_get has opened. *ret_code: as there. */
static int entry_get(struct getting *getting, bool may_repeat, int *ret_code)
{
	const struct emactl *emactl = getting->emactl;
	const char *path = emactl->values[GET_OUTPUT];
	struct reason reason = {""};
	int code;

	*ret_code = 0;
	if (getting->entry->foreign)
		return output_error(emactl, EMAD_EMANIFEST,
		                    "cannot show tensor '%s': get does not support its dtype %s (verify and diff do)",
		                    getting->entry->name, getting->entry->foreign);
	file_progress_begin(&getting->copying, emactl);
	if (!emactl->values[GET_NPY])
		code = summary_get(getting, &reason);
	else
		code = path ? npy_file(getting, path, &reason) : npy_write(getting, &reason);
	file_progress_end(&getting->copying);
	*ret_code = code;
	if (code == -EPIPE && !path)
		return 0;
	if (code == STATUS_EREVOKED && may_repeat && (path || !emactl->values[GET_NPY]))
		return 0;
	if (code) {
		const int status = output_error(emactl, code, "%s", reason.text[0] ? reason.text : status_text(code));

		return path ? file_progress_exit_status(code) : status;
	}
	if (emactl->values[GET_NPY]) {
		npy_report(getting);
		return 0;
	}
	return emactl->is_json ? output_answer(emactl, summary_answer(getting)) : summary_print(getting);
}

/* Makes one attempt. If another one may do better, *ret_code is STATUS_EREVOKED, and nothing is printed. */
static int tensor_get(const struct emactl *emactl, struct emad_client *client, bool may_repeat, int *ret_code)
{
	struct getting *getting = calloc(1, sizeof(*getting));
	int status;

	*ret_code = 0;
	if (!getting)
		return output_error(emactl, EMAD_EMEMORY, "not enough memory");
	getting->emactl = emactl;
	status = model_or_file_open(emactl, &getting->operand, emactl->arguments[0], emactl->arguments[1], client);
	if (!status)
		status = model_or_file_check_whole(emactl, getting->operand.view, getting->operand.model, emactl->values[GET_PART]);
	if (!status)
		getting->entry = model_or_file_find(emactl, &getting->operand, emactl->arguments[1], &status);
	if (!status) {
		getting->element_count = getting->entry->bytes / dtype_bytes(getting->entry->dtype);
		status = entry_get(getting, may_repeat, ret_code);
	}
	model_or_file_close(&getting->operand);
	free(getting);
	return status;
}

static int options_check(const struct emactl *emactl)
{
	const char *path = emactl->values[GET_OUTPUT];

	if (path && !emactl->values[GET_NPY])
		return output_error(emactl, EMAD_EARGUMENT, "get writes a file only with --npy: add --npy, or omit -o");
	if (emactl->values[GET_STATS] && emactl->values[GET_NPY])
		return output_error(emactl, EMAD_EARGUMENT, "choose either --stats or --npy");
	if (emactl->values[GET_NPY] && !path && emactl->is_json)
		return output_error(emactl, EMAD_EARGUMENT, "with --json, --npy needs an output file: -o FILE");
	if (emactl->values[GET_NPY] && !path && isatty(STDOUT_FILENO))
		return output_error(emactl, EMAD_EARGUMENT, "not writing a NumPy file to a terminal: use -o FILE, or a pipe");
	return 0;
}

static int get_run(struct emactl *emactl)
{
	struct emad_client *client = NULL;
	int status = options_check(emactl), code = STATUS_EREVOKED;

	if (!status)
		status = model_or_file_connect(emactl, emactl->arguments, 1, &client);
	for (int i = 1; !status && code == STATUS_EREVOKED && i <= ATTEMPT_COUNT; i++)
		status = tensor_get(emactl, client, i < ATTEMPT_COUNT, &code);
	emad_client_close(client);
	return status;
}

const struct command COMMAND_GET = {
	.name = "get",
	.arguments = "MODEL[:PROFILE]|FILE TENSOR",
	.argument_count_min = 2,
	.argument_count_max = 2,
	.summary = "print or save one tensor of an EMA",
	.text = "Shows one tensor of an EMA's newest version, or of a safetensors file: its dtype and shape, its first\n"
		"and last values, min, max, mean and std of the finite values, and how many values are zero, NaN and\n"
		"infinite. --stats prints only these numbers, --quiet only the values.\n"
		"\nAn argument is a file if it ends in .safetensors, begins with /, ./ or ../, or names a file that\n"
		"exists.\n"
		"\n--npy writes a NumPy file (format 1.0), which numpy.load reads. NumPy has neither bfloat16 nor\n"
		"float8. emactl writes them as float32, which holds each of their values, and says so.\n"
		"\nFor a model that is sharded over nodes, name all daemons: --socket URL,URL.\n"
		"\nJSON: one object: of (model, profile, version, step, or file), name, dtype, shape, elements, min,\n"
		"max, mean, std (null when no value is finite), zeros, nan, infinite, first, last (up to three values\n"
		"of either end, all in first when there are at most six; not with --stats). With --npy: file,\n"
		"file_dtype instead of the numbers.\n",
	.options = GET_OPTIONS,
	.examples = "  emactl get run42/net model.0.conv.weight\n"
		    "  emactl get run42/net:slow head.bias --stats\n"
		    "  emactl get net-ema.safetensors head.bias --npy -o bias.npy\n"
		    "  emactl get run42/net head.bias --npy | python3 -c 'import numpy, sys, io;\n"
		    "      print(numpy.load(io.BytesIO(sys.stdin.buffer.read())))'\n",
	.exits = "  0   done\n"
		 "  64  the command line is wrong\n"
		 "  65  the file is damaged, or not a safetensors file\n"
		 "  66  no such model, profile, file or tensor (the nearest is named), or no version yet\n"
		 "  69  the daemon cannot be reached\n"
		 "  73  the output file cannot be created\n"
		 "  74  reading or writing failed\n"
		 "  75  the daemon revoked the version twice, or did not answer in time\n"
		 "  77  this user may not read the file, or not use the daemon's socket\n",
	.run = get_run,
};
