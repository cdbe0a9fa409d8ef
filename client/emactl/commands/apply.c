/*
 * apply: brings a local folder to a published version.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/publish/folder_apply.h"
#include "client/emactl/terminal/file_progress.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <sysexits.h>

enum { APPLY_TO, APPLY_NUMBER };

static const struct command_option APPLY_OPTIONS[] = {
	[APPLY_TO] = {"to", 'T', "LOCAL", "the local directory; created if missing (required)"},
	[APPLY_NUMBER] = {"number", 'n', "N", "this version, also an older one (default: the newest)"},
	{0},
};

static void apply_report(const struct emactl *emactl, const struct folder_apply_info *info, uint64_t elapsed_us)
{
	if (emactl->is_json) {
		output_answer(emactl, json_pack("{s:o, s:o, s:o, s:o, s:o, s:o}",
		                                "folder", answer_text(emactl->values[APPLY_TO]),
		                                "number", answer_number(info->version),
		                                "before", answer_number(info->before), "base", answer_number(info->base),
		                                "file_bytes", answer_number(info->file_bytes),
		                                "elapsed_us", answer_number(elapsed_us)));
		return;
	}
	if (emactl->is_quiet)
		return;
	table_write_safe(stdout, emactl->values[APPLY_TO]);
	if (info->before == info->version)
		printf(": is at version %" PRIu64 "\n", info->version);
	else
		printf(": version %" PRIu64 ", %s, in %s\n", info->version, format_bytes(info->file_bytes).text,
		       format_duration_us(elapsed_us).text);
}

static int apply_run(struct emactl *emactl)
{
	struct folder_apply_info info;
	struct file_progress copying;
	struct reason reason = {""};
	uint64_t number = 0;
	int code;

	if (!emactl->values[APPLY_TO] || !*emactl->values[APPLY_TO])
		return output_error(emactl, EMAD_EARGUMENT, "apply needs the directory to update: --to LOCAL");
	if (emactl->values[APPLY_NUMBER]) {
		const int status = arguments_number(emactl, "--number", emactl->values[APPLY_NUMBER], (const uint64_t[2]){1, INT64_MAX},
		                                    &number);

		if (status)
			return status;
	}
	file_progress_begin(&copying, emactl);
	code = folder_apply(emactl->arguments[0], number, emactl->values[APPLY_TO], file_progress_progress, &copying, &info, &reason);
	file_progress_end(&copying);
	if (code) {
		output_error(emactl, code, "%s", reason.text[0] ? reason.text : status_text(code));
		return code == -EEXIST ? EX_CANTCREAT : output_exit_status(code);
	}
	if (info.was_damaged)
		output_note(emactl,
			    "warning: the weights in %s are correct now, but had to be rebuilt from the published "
			    "files. They had been changed or damaged since version %" PRIu64 " was applied",
			    emactl->values[APPLY_TO], info.before);
	apply_report(emactl, &info, progress_elapsed_us(&copying.progress));
	return 0;
}

const struct command COMMAND_APPLY = {
	.name = "apply",
	.arguments = "DIR",
	.argument_count_min = 1,
	.argument_count_max = 1,
	.summary = "update a local directory to a published version",
	.text = "Makes a complete Hugging Face directory of the newest version that 'emactl publish' wrote to DIR. It\n"
		"takes the complete version before it, or the contents of the directory, and applies the differences\n"
		"since. It compares all checksums. The directory changes at once: if the program is killed, it has the\n"
		"old version or the new one. Small files that you added to it stay.\n"
		"\nIt replaces only directories that it has written itself, or that SGLang's /pull_weights has, which can\n"
		"continue from such a directory as well. It needs no daemon.\n"
		"\nJSON: one object: folder, number, before (the version that it was; 0: none), base (the version that\n"
		"differences were added to), file_bytes, elapsed_us.\n",
	.options = APPLY_OPTIONS,
	.examples = "  emactl apply /shared/run42 --to /scratch/run42\n"
		    "  emactl apply /shared/run42 --to /scratch/old --number 12\n",
	.exits = "  0   the directory is at that version\n"
		 "  64  the command line is wrong\n"
		 "  65  a version is damaged\n"
		 "  66  no such version, or one that it is built on is missing\n"
		 "  73  the directory holds something else\n"
		 "  74  reading or writing failed\n",
	.run = apply_run,
};
