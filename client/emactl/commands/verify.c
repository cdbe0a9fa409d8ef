/*
 * verify: checks that safetensors files are whole and their values finite, also all files in a directory of emad's.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/terminal/progress.h"
#include "client/emactl/terminal/table.h"
#include "client/emactl/verify/verify_directory.h"
#include "client/emactl/verify/verify_report.h"

#include <errno.h>
#include <stdio.h>

enum { FILE_COUNT_MAX = 10000 };

static int file_verify(const struct emactl *emactl, const char *path, bool is_last)
{
	struct verification file = {0};
	struct progress progress;
	struct reason reason = {{0}};
	int code;

	progress_begin(&progress, !emactl->is_json && !emactl->is_quiet);
	code = verification_run(&file, path, &progress, &reason);
	progress_end(&progress);

	if (emactl->is_json)
		output_answer(emactl, verify_report_answer(&file, code, reason.text));
	else if (!emactl->is_quiet && file.scans && verify_report_print(&file, emactl->is_colour) < 0)
		code = reason_set(&reason, -ENOMEM, "not enough memory to print the report");
	if (code) {
		/* The report and the error may go to the same place: this keeps them in order. */
		fflush(stdout);
		code = output_error(emactl, code, "%s", reason.text);
	} else if (!emactl->is_json && !emactl->is_quiet) {
		table_write_safe(stdout, path);
		printf(": good\n");
	}
	if (file.scans && !is_last && !emactl->is_json && !emactl->is_quiet)
		putchar('\n');
	verification_finish(&file);
	return code;
}

static int verify_run(struct emactl *emactl)
{
	int first_failure = 0, status;

	for (unsigned i = 0; i < emactl->argument_count; i++) {
		const bool is_last = i + 1 == emactl->argument_count;

		if (verify_is_directory(emactl->arguments[i]))
			status = verify_directory(emactl, emactl->arguments[i], is_last);
		else
			status = file_verify(emactl, emactl->arguments[i], is_last);
		first_failure = first_failure ? first_failure : status;
	}
	return first_failure;
}

const struct command COMMAND_VERIFY = {
	.name = "verify",
	.arguments = "PATH...",
	.argument_count_min = 1,
	.argument_count_max = FILE_COUNT_MAX,
	.summary = "check safetensors files and checkpoints",
	.text = "Checks whether a safetensors file is intact: its header, names, dtypes, shapes and offsets, with no\n"
		"holes and nothing missing or left over. It reads the whole file and looks for NaN, which is damage, and\n"
		"for infinity, which it only reports. It shows the contents, and for files that emad wrote, the EMA and\n"
		"its step. Of a snapshot it also compares the checksum. It needs no daemon.\n"
		"\nYou can also name a directory of emad: one checkpoint (STEP-VERSION), all checkpoints of a model, or a\n"
		"whole state directory with the EMAs that snapshot= keeps. Of a checkpoint it compares the manifest's\n"
		"checksum and the sizes and checksums of all files, and then checks each file as above. It prints one\n"
		"line for each checkpoint or EMA, with the reason if one is damaged. Those that the daemon has\n"
		"quarantined are only listed. A daemon may run meanwhile: checkpoints that it removes are skipped.\n"
		"\nA state directory includes its archived runs, and its subdirectories node-N with the shards of other\n"
		"nodes. A current run whose best version is missing counts as damaged.\n"
		"It checks all paths. The first failure decides the exit code.\n"
		"\nJSON: one object a checkpoint or EMA snapshot: path, kind (checkpoint, average), is_good, aside,\n"
		"reason, model, step, version (null where it is not known), bytes. One object a file: file, is_good,\n"
		"reason (null when good), and as far as it could be read file_bytes, header_bytes, payload_bytes,\n"
		"tensors, parameters, nan, infinite, dtypes, nonfinite_tensors and metadata (the strings in the\n"
		"file).\n",
	.examples = "  emactl verify net-ema.safetensors\n"
		    "  emactl verify --quiet *.safetensors && echo all good\n"
		    "  emactl verify /var/lib/emad\n"
		    "  emactl verify --json net-ema.safetensors | jq -r '.metadata[\"emad.step\"]'\n",
	.exits = "  0   every file is good\n"
		 "  64  it is not a regular file, or is a directory without files of emad\n"
		 "  65  damaged; the message says what and where\n"
		 "  66  no such file or directory\n"
		 "  74  reading failed\n"
		 "  77  the file may not be read\n",
	.run = verify_run,
};
