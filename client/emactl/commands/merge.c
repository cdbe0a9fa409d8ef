/*
 * merge: makes one file or directory of the checkpoints of a training with a constant learning rate.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/commands/sum_report.h"
#include "client/emactl/files/folder_merge.h"
#include "client/emactl/files/foreign_file.h"
#include "client/emactl/files/torch_file.h"
#include "client/emactl/terminal/file_progress.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"

#include <stdio.h>
#include <string.h>
#include <sys/stat.h>

enum { MERGE_SHAPE, MERGE_OUTPUT, MERGE_DTYPE, MERGE_DRY_RUN };

enum { FILE_COUNT_MAX = 10000 };

static const struct command_option MERGE_OPTIONS[] = {
	[MERGE_SHAPE] = {"shape", 0, "SHAPE", "of the decay: linear, minus-sqrt or uniform (default: linear)"},
	[MERGE_OUTPUT] = {"output", 'o', "FILE", "the file to write or replace, or a new directory (required)"},
	[MERGE_DTYPE] = {"dtype", 'd', "DTYPE", "f64, f32, f16, bf16, f8_e4m3 or f8_e5m2 (default: as in the files)"},
	[MERGE_DRY_RUN] = {"dry-run", 'n', NULL, "only show the weights, write nothing"},
	{0},
};

static bool is_directory(const char *path)
{
	struct stat facts;

	return stat(path, &facts) == 0 && S_ISDIR(facts.st_mode);
}

static const char *inputs_word(const struct emactl *emactl)
{
	return is_directory(emactl->arguments[0]) ? "directories" : "files";
}

/* Warns of the newest checkpoint's files of weights that the result lacks, and returns their paths. */
static json_t *omitted_tell(const struct emactl *emactl, const struct sum_report *report)
{
	json_t *paths = json_array(), *path;
	size_t index;

	if (report->file && is_directory(emactl->arguments[0]))
		folder_merge_omitted(report->sum->parts[report->sum->part_count - 1].path, report->file, paths);
	json_array_foreach(paths, index, path)
		output_note(emactl, "warning: %s was not merged, and is not in the result", json_string_value(path));
	return paths;
}

static int merge_report(const struct emactl *emactl, const char *shape, const struct sum_report *report)
{
	const struct emad_sum *sum = report->sum;
	json_t *omitted = omitted_tell(emactl, report);
	int status;

	if (emactl->is_json)
		return output_answer(emactl, sum_report_add(json_pack("{s:o, s:b, s:o}", "shape", answer_text(shape), "is_by_step",
		                                                      sum->is_by_step, "omitted", omitted), report, false));
	json_decref(omitted);
	if (emactl->is_quiet && report->file)
		return 0;
	status = sum_report_table(emactl, report, false);
	if (status || emactl->is_quiet || !report->file)
		return status;
	putchar('\n');
	table_write_safe(stdout, report->file);
	printf(": %s, %zu %s, in %s\n", format_bytes(sum->file_bytes).text, sum->part_count, inputs_word(emactl),
	       format_duration_us(report->elapsed_us).text);
	return 0;
}

static int merge_make(const struct emactl *emactl, const struct emad_merge_options *wanted)
{
	struct emad_merge_options options = *wanted;
	struct sum_report report = {.file = emactl->values[MERGE_DRY_RUN] ? NULL : emactl->values[MERGE_OUTPUT]};
	const char *const *paths = (const char *const *)emactl->arguments;
	__typeof__(emad_merge) *const merge = is_directory(paths[0]) ? folder_merge : emad_merge;
	struct emad_sum *sum = NULL;
	struct file_progress copying;
	int code, status = 0;

	/* The first call writes no file. So its errors are about the inputs, and those of the second about the output. */
	code = merge(paths, emactl->argument_count, NULL, &options, &sum);
	if (code)
		return output_library_error(emactl, code);
	if (sum->is_by_step)
		output_note(emactl, "the %s are taken in the order of their steps", inputs_word(emactl));
	if (foreign_file_is_part(paths[0]) && report.file && !foreign_file_is_part(report.file))
		output_note(emactl, "%s is one of several files of a model: pass the directories to merge all of it", paths[0]);
	if (report.file) {
		const struct torch_file_staged staged = torch_file_staged(report.file);
		const bool is_file = merge == emad_merge;

		emad_sum_free(sum);
		sum = NULL;
		file_progress_begin(&copying, emactl);
		options.progress = file_progress_progress;
		options.context = &copying;
		code = merge(paths, emactl->argument_count, is_file ? staged.path : report.file, &options, &sum);
		file_progress_end(&copying, code);
		if (code)
			return file_progress_error(emactl, code);
		status = is_file ? torch_file_finish(emactl, report.file, &sum->file_bytes) : 0;
		report.elapsed_us = progress_elapsed_us(&copying.progress);
	}
	report.sum = sum;
	if (!status)
		status = merge_report(emactl, options.shape, &report);
	emad_sum_free(sum);
	return status;
}

static int merge_run(struct emactl *emactl)
{
	const char *output = emactl->values[MERGE_OUTPUT], *shape = emactl->values[MERGE_SHAPE];
	struct emad_merge_options options = {.shape = shape ? shape : "linear", .dtype = emactl->values[MERGE_DTYPE]};
	int status;

	if (!emactl->values[MERGE_DRY_RUN] && (!output || !*output))
		return output_error(emactl, EMAD_EARGUMENT, "merge needs the file to write: -o FILE (or --dry-run)");
	if (output && strcmp(output, "-") == 0)
		return output_error(emactl, EMAD_EARGUMENT,
		                    "merge writes its file atomically, so it cannot write to standard output");
	if (is_directory(emactl->arguments[0]) && options.dtype)
		return output_error(emactl, EMAD_EARGUMENT, "a merged directory keeps the dtypes that its configuration names: omit --dtype");
	status = is_directory(emactl->arguments[0]) ? 0 : torch_file_check(emactl, emactl->values[MERGE_DRY_RUN] ? NULL : output);
	return status ? status : merge_make(emactl, &options);
}

const struct command COMMAND_MERGE = {
	.name = "merge",
	.arguments = "FILE...",
	.argument_count_min = 1,
	.argument_count_max = FILE_COUNT_MAX,
	.summary = "merge checkpoints as if the learning rate had decayed",
	.text = "Merges the checkpoints of a run with a constant learning rate, as if the learning rate had decayed over\n"
		"them. FILEs are safetensors files with the same tensors, oldest first. If all files say of which step\n"
		"they are, or if their names differ only in numbers, emactl sorts them by that and says so: step-800\n"
		"comes before step-1000. --shape says how the learning rate falls:\n"
		"  linear      as 1-x, which gives the plain mean\n"
		"  minus-sqrt  as 1-sqrt(x): older checkpoints weigh more\n"
		"  uniform     the plain mean\n"
		"Integers come from the newest file. Large files take no more memory than small ones.\n"
		"\nFILEs may instead be directories of Hugging Face models or PEFT adapters, with any number of safetensors\n"
		"files each. The result is then a directory like the newest, with its configuration, tokenizer and dtypes,\n"
		"and without the optimizer's files. It appears whole or not at all. A warning names each file of weights\n"
		"that is left out: those in other formats or in subdirectories, and second copies of the model.\n"
		"\nJSON: one object: shape, is_by_step, step, file (null when none was written), file_bytes,\n"
		"elapsed_us, parts (file, profile, step, weight; oldest first), omitted (the files left out).\n",
	.options = MERGE_OPTIONS,
	.examples = "  emactl merge --shape minus-sqrt step-*.safetensors -o merged.safetensors\n"
		    "  emactl merge out/checkpoint-* -o merged\n"
		    "  emactl merge a.safetensors b.safetensors --dry-run\n",
	.exits = "  0   written\n"
		 "  64  the command line is wrong\n"
		 "  65  a file does not fit: damaged, NaN in it, other tensors\n"
		 "  66  no such file\n"
		 "  73  the file cannot be created\n"
		 "  74  reading or writing failed\n",
	.run = merge_run,
};
