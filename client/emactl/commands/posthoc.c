/*
 * posthoc: makes an average of another width from the snapshots that the daemon kept.
 *
 * The command first finds the weights and then writes the file. So errors in the snapshots differ from errors in writing the
 * file, also by the exit status.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/commands/sum_report.h"
#include "client/emactl/files/sum_output.h"
#include "client/emactl/requests/snapshots.h"
#include "client/emactl/terminal/file_progress.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"
#include "client/sums/posthoc_weights.h"
#include "client/sums/sum.h"
#include "proto/util/number.h"
#include "proto/util/quantity.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum {
	POSTHOC_STD,
	POSTHOC_STEP,
	POSTHOC_OUTPUT,
	POSTHOC_FROM,
	POSTHOC_FILES,
	POSTHOC_DTYPE,
	POSTHOC_LIKE,
	POSTHOC_SKIP,
	POSTHOC_DRY_RUN,
};

enum { ERROR_DIGITS = 3 };

static const struct command_option POSTHOC_OPTIONS[] = {
	[POSTHOC_STD] = {"std", 0, "WIDTH", "the EMA length, as a fraction of the run so far: 0.15 (required)"},
	[POSTHOC_STEP] = {"step", 'S', "STEP", "at this step; there must be a snapshot of it (default: the newest)"},
	[POSTHOC_OUTPUT] = {"output", 'o', "FILE", "the file to write; replaced if it exists (required)"},
	[POSTHOC_FROM] = {"from", 0, "DIR", "the snapshots, or state directories (default: as the daemon says)"},
	[POSTHOC_FILES] = {"files", 0, NULL, "the arguments are snapshots or exported files; needs no daemon"},
	[POSTHOC_DTYPE] = {"dtype", 'd', "DTYPE", "f64, f32, f16, bf16, f8_e4m3 or f8_e5m2 (default: as in the snapshots)"},
	[POSTHOC_LIKE] = {"like", 'L', "BASE", "write a copy of this checkpoint file or Hugging Face directory"},
	[POSTHOC_SKIP] = LIKE_OPTION_SKIP,
	[POSTHOC_DRY_RUN] = {"dry-run", 'n', NULL, "only show the weights, write nothing"},
	{0},
};

/* The arguments of emad_posthoc. */
struct posthoc {
	struct snapshots snapshots;
	struct emad_posthoc_options options;
	struct sum_output output;
};

/* ---- the report ----------------------------------------------------------------------------------------------- */

static void notes_print(const struct emactl *emactl, const struct emad_sum *sum)
{
	/* Also with --quiet and --json, because the error that those report does not show it. */
	output_warnings(&(const struct emactl){.command = emactl->command}, emad_sum_warning(sum));
	if (sum->later_count)
		output_note(emactl,
			    "%s after step %" PRIu64 " %s skipped, because the EMA is computed for that step",
			    format_counted(sum->later_count, "snapshot").text, sum->step,
			    sum->later_count == 1 ? "is" : "are");
	if (sum->error > POSTHOC_ERROR_NOTED)
		output_note(emactl,
		            "this result only approximates the requested EMA (error %s %%): in the next run, take "
		            "more snapshots by passing a smaller posthoc= interval, or in C a smaller snapshot=",
		            format_real(100 * sum->error, ERROR_DIGITS).text);
}

static int posthoc_report(const struct emactl *emactl, const struct posthoc *posthoc, const struct sum_report *report)
{
	const struct emad_sum *sum = report->sum;
	bool is_brief;
	int status;

	if (emactl->is_json)
		return output_answer(emactl, sum_report_add(json_pack(
			"{s:o, s:o, s:o, s:o}",
			"model", answer_text(posthoc->snapshots.model), "std", answer_real(posthoc->options.std),
			"error", answer_real(sum->error), "later", answer_number(sum->later_count)), report, true));
	if (emactl->is_quiet && report->file)
		return 0;
	/* The weights of hundreds of files would bury the result. */
	is_brief = report->file && isatty(STDOUT_FILENO);
	status = is_brief ? 0 : sum_report_table(emactl, report, true);
	if (status || emactl->is_quiet)
		return status;
	if (!is_brief)
		putchar('\n');
	if (report->file) {
		table_write_safe(stdout, report->file);
		printf(": %s, ", format_bytes(sum->file_bytes).text);
	}
	printf("EMA length --std %s at step %" PRIu64 ", %s, approximation error %s %%",
	       format_real(posthoc->options.std, 6).text, sum->step,
	       format_counted(sum->part_count, "snapshot").text, format_real(100 * sum->error, ERROR_DIGITS).text);
	if (report->file)
		printf(", in %s", format_duration_us(report->elapsed_us).text);
	putchar('\n');
	return 0;
}

/* ---- the command ---------------------------------------------------------------------------------------------- */

static int posthoc_make(const struct emactl *emactl, const struct posthoc *posthoc)
{
	struct emad_posthoc_options options = posthoc->options;
	struct sum_report report = {.file = emactl->values[POSTHOC_DRY_RUN] ? NULL : emactl->values[POSTHOC_OUTPUT]};
	struct emad_sum *sum = NULL;
	struct file_progress copying;
	int code, status = 0;

	code = emad_posthoc(posthoc->snapshots.paths, posthoc->snapshots.path_count, NULL, &options, &sum);
	if (code)
		return output_library_error(emactl, code);
	notes_print(emactl, sum);
	if (report.file) {
		/* The step stays the same, even if newer snapshots come in the meantime. */
		options.step = sum->step;
		emad_sum_free(sum);
		sum = NULL;
		file_progress_begin(&copying, emactl);
		options.progress = file_progress_progress;
		options.context = &copying;
		code = emad_posthoc(posthoc->snapshots.paths, posthoc->snapshots.path_count, posthoc->output.staged.text,
		                    &options, &sum);
		file_progress_end(&copying);
		if (code)
			return file_progress_error(emactl, code);
		status = sum_output_finish(emactl, &posthoc->output, &sum->file_bytes);
		report.elapsed_us = progress_elapsed_us(&copying.progress);
	}
	report.sum = sum;
	if (!status)
		status = posthoc_report(emactl, posthoc, &report);
	emad_sum_free(sum);
	return status;
}

/* Reads and checks the options that need no snapshots. */
static int options_read(const struct emactl *emactl, struct emad_posthoc_options *options)
{
	const char *output = emactl->values[POSTHOC_OUTPUT], *std = emactl->values[POSTHOC_STD];

	if (!std)
		return output_error(emactl, EMAD_EARGUMENT,
				    "posthoc needs the EMA length, as a fraction of the run: --std 0.15");
	if (!number_parse(std, &options->std))
		return output_error(emactl, EMAD_EARGUMENT, "--std takes a number such as 0.15, not '%s'%s", std, quantity_hint(std));
	if (!emactl->values[POSTHOC_DRY_RUN] && (!output || !*output))
		return output_error(emactl, EMAD_EARGUMENT, "posthoc needs the file to write: -o FILE (or --dry-run)");
	if (output && strcmp(output, "-") == 0)
		return output_error(emactl, EMAD_EARGUMENT,
		                    "posthoc writes its file atomically, so it cannot write to standard output: pass "
		                    "-o a file name");
	options->dtype = emactl->values[POSTHOC_DTYPE];
	if (emactl->values[POSTHOC_STEP])
		return arguments_number(emactl, "--step", emactl->values[POSTHOC_STEP],
		                        (const uint64_t[2]){1, UINT64_MAX}, &options->step);
	return 0;
}

static int posthoc_run(struct emactl *emactl)
{
	struct posthoc posthoc = {0};
	int status = options_read(emactl, &posthoc.options);
	const char *const *values = emactl->values;
	const struct sum_output_options output = {values[POSTHOC_DRY_RUN] ? NULL : values[POSTHOC_OUTPUT], values[POSTHOC_LIKE],
	                                          values[POSTHOC_DTYPE]};

	if (!status)
		status = sum_output_open(emactl, output, &posthoc.output);
	if (!status)
		status = snapshots_find(emactl, emactl->values[POSTHOC_FROM], emactl->values[POSTHOC_FILES], &posthoc.snapshots);
	posthoc.options.model = posthoc.snapshots.model;
	if (!status)
		status = posthoc_make(emactl, &posthoc);
	snapshots_close(&posthoc.snapshots);
	sum_output_close(&posthoc.output);
	return status;
}

const struct command COMMAND_POSTHOC = {
	.name = "posthoc",
	.arguments = "MODEL|FILE...",
	.argument_count_min = 1,
	.argument_count_max = SNAPSHOTS_PATH_COUNT_MAX,
	.summary = "reconstruct an EMA of any length from snapshots (post-hoc EMA)",
	.text = "Makes an EMA of any length after the run. It needs snapshots of two profiles with the schedule 'power',\n"
		"which the daemon keeps on disk. For a run of 20,000 steps, for example:\n"
		"  narrow=power:std=0.05,snapshot=1000  wide=power:std=0.1,snapshot=1000\n"
		"From these two you can make every length between about half and three times theirs, at the step of any\n"
		"snapshot. The length (std) is the standard deviation of the averaged steps as a fraction of all steps so\n"
		"far, from 0.001 to 0.2886, which is the plain mean.\n"
		"\nPrints the weight of each snapshot, and the error: how far the sum is from the wanted EMA, as a fraction\n"
		"of it. If the error is more than a few percent, you need more snapshots. Large models take no more\n"
		"memory than small ones. FILEs may be directories. A terminal gets the weights only with --dry-run.\n"
		"A file called .pt, .pth, .ckpt or .bin is written by torch.save, for which python3 needs emad and PyTorch.\n"
		"\n--from DIR needs no daemon. DIR has the snapshots, or is a state directory, or the parent of all nodes'\n"
		"state directories. A sharded model needs that parent, including the nodes that have left the run.\n"
		"\nJSON: one object: model (null with --files), std, error, later (snapshots after the step, which are\n"
		"skipped), step, file (null when none was written), file_bytes, elapsed_us, parts (file, profile, step,\n"
		"std, weight; oldest first).\n",
	.options = POSTHOC_OPTIONS,
	.examples = "  emactl posthoc run42/net --std 0.15 -o net-15.safetensors\n"
		    "  emactl posthoc run42/net --std 0.07 --step 80000 --from /data/snapshots -o net-07.safetensors\n"
		    "  emactl posthoc --files --std 0.15 snapshots/*/*.safetensors --dry-run\n",
	.exits = "  0   written\n"
		 "  64  the command line is wrong, or a snapshot was given twice\n"
		 "  65  a file does not fit: damaged, NaN in it, other tensors, another model or schedule, only a shard\n"
		 "  66  no such model, file or step, or no snapshots\n"
		 "  69  the daemon cannot be reached; --from DIR and --files do without it\n"
		 "  73  the file cannot be created\n"
		 "  74  reading or writing failed\n",
	.run = posthoc_run,
};
