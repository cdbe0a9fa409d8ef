/*
 * diff: says how far two averages are from each other.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/tensors/comparison.h"

#include <string.h>

enum { DIFF_TOP };

enum { ATTEMPT_COUNT = 2, PAIRING_COUNT = 3 };

static const struct command_option DIFF_OPTIONS[] = {
	[DIFF_TOP] = {"top", 'n', "N", "show only the N most distant tensors (default: all that differ)"},
	{0},
};

static int operands_open(const struct emactl *emactl, struct comparison *comparison, struct emad_client *client)
{
	char **texts = emactl->arguments;
	int status;

	status = model_or_file_open(emactl, &comparison->a, texts[0], NULL, client);
	if (!status)
		status = model_or_file_open(emactl, &comparison->b, texts[1], NULL, client);
	return status;
}

/* Opens both sides. Two profiles of one model are taken from the same version, if new ones do not come too fast. */
static int operands_pair(const struct emactl *emactl, struct comparison *comparison, struct emad_client *client)
{
	int status = operands_open(emactl, comparison, client);

	for (int i = 1; !status && i < PAIRING_COUNT && comparison->a.view && comparison->b.view &&
	                strcmp(comparison->a.model, comparison->b.model) == 0 &&
	                comparison->a.info.version != comparison->b.info.version;
	     i++) {
		comparison_finish(comparison);
		status = operands_open(emactl, comparison, client);
	}
	return status;
}

/* Makes one attempt. If another one may do better, *ret_code is STATUS_EREVOKED, and nothing is printed. */
static int comparison_make(const struct emactl *emactl, struct comparison *comparison, struct emad_client *client,
                           bool is_last, int *ret_code)
{
	struct reason reason = {""};
	struct progress progress;
	int code, status;

	*ret_code = 0;
	*comparison = (struct comparison){.a.source.fd = -1, .b.source.fd = -1};
	status = operands_pair(emactl, comparison, client);
	if (status)
		return status;
	progress_begin(&progress, !emactl->is_json && !emactl->is_quiet);
	code = comparison_pair(comparison);
	if (!code)
		code = comparison_run(comparison, &progress, &reason);
	progress_end(&progress);
	*ret_code = code;
	if (code == 0 || (code == STATUS_EREVOKED && !is_last))
		return 0;
	return output_error(emactl, code, "%s", reason.text[0] ? reason.text : status_text(code));
}

static int comparison_tell(const struct emactl *emactl, const struct comparison *comparison, uint64_t top)
{
	if (emactl->is_json)
		output_answer(emactl, comparison_answer(comparison, top));
	else if (!emactl->is_quiet && comparison_print(comparison, top, emactl->is_colour) < 0)
		return output_error(emactl, EMAD_EMEMORY, "not enough memory to print the differences");
	return comparison_differs(comparison) ? 1 : 0;
}

static int diff_run(struct emactl *emactl)
{
	struct emad_client *client = NULL;
	struct comparison comparison;
	uint64_t top = UINT64_MAX;
	int status = 0, code = STATUS_EREVOKED;

	if (emactl->values[DIFF_TOP])
		status = arguments_number(emactl, "--top", emactl->values[DIFF_TOP], (const uint64_t[2]){0, UINT32_MAX},
		                          &top);
	if (!status)
		status = model_or_file_connect(emactl, emactl->arguments, 2, &client);
	for (int i = 0; !status && code == STATUS_EREVOKED && i < ATTEMPT_COUNT; i++) {
		status = comparison_make(emactl, &comparison, client, i + 1 == ATTEMPT_COUNT, &code);
		if (!status && !code)
			status = comparison_tell(emactl, &comparison, top);
		comparison_finish(&comparison);
		if (code == 0)
			break;
	}
	emad_client_close(client);
	return status;
}

const struct command COMMAND_DIFF = {
	.name = "diff",
	.arguments = "MODEL[:PROFILE]|FILE MODEL[:PROFILE]|FILE",
	.argument_count_min = 2,
	.argument_count_max = 2,
	.summary = "compare two EMAs or files, tensor by tensor",
	.text = "Compares two EMAs, two safetensors files, or one with the other, tensor by tensor. An argument is a file\n"
		"if it ends in .safetensors, begins with /, ./ or ../, or names a file that exists. If you omit the\n"
		"profile of a model, emactl takes the first one. Two profiles of one model come from the same version.\n"
		"\nPrints each tensor that differs, the most distant first:\n"
		"  RELATIVE    the L2 norm of the difference, as a fraction of that of the first tensor\n"
		"  DISTANCE    the L2 norm of the difference\n"
		"  LARGEST     the largest difference of one element\n"
		"  COSINE      of the angle between the two\n"
		"  ELEMENTS    how many of them differ\n"
		"  NOT FINITE  how many of those are NaN or infinite on one side; the sums skip them, and RELATIVE\n"
		"              is infinite\n"
		"The totals are of the floating-point tensors alone, so that counters do not hide the weights.\n"
		"It also names tensors that only one side has, and tensors of different shapes. Dtypes may differ,\n"
		"because emactl compares values. NaN equals NaN. Large models take no more memory than small ones.\n"
		"With --quiet, only the exit code tells whether both are equal.\n"
		"\nFor a model that is sharded over nodes, name all daemons: --socket URL,URL.\n"
		"\nJSON: one object: a and b (model, profile, version, step, or file), is_equal, tensors (in both),\n"
		"differing_tensors, elements, differing, nonfinite, distance, relative, largest and cosine of all of\n"
		"them, differences (an array of the same for each tensor that differs, with name, shape, a_dtype and\n"
		"b_dtype), only_in_a, only_in_b (names), other_shapes (name, a_shape, b_shape). Numbers that are not\n"
		"finite are null.\n",
	.options = DIFF_OPTIONS,
	.examples = "  emactl diff run42/net:ema run42/net:slow --top 10\n"
		    "  emactl diff run42/net net-ema.safetensors\n"
		    "  emactl diff --quiet a.safetensors b.safetensors && echo equal\n",
	.exits = "  0   equal\n"
		 "  1   there are differences, also when tensors are missing or of another shape\n"
		 "  64  the command line is wrong; like all that follow: they could not be compared\n"
		 "  65  a file is damaged, or not a safetensors file\n"
		 "  66  no such model, profile or file, or it has no version yet\n"
		 "  69  the daemon cannot be reached\n"
		 "  74  reading failed\n"
		 "  75  the daemon revoked a version twice, or did not answer in time\n"
		 "  77  this user may not read the file, or not use the daemon's socket\n",
	.run = diff_run,
};
