/*
 * See sum_output.h.
 */
#include "client/emactl/files/sum_output.h"

#include "client/emactl/files/folder_export.h"
#include "client/emactl/files/new_folder.h"
#include "client/emactl/terminal/file_progress.h"
#include "client/files/output_file.h"
#include "client/files/output_name.h"
#include "proto/format/json_member.h"
#include "proto/util/name.h"

#include <stdio.h>

static int failure_print(const struct emactl *emactl, int code, const struct reason *reason)
{
	(void)output_error(emactl, code, "%s", reason->text[0] ? reason->text : status_text(code));
	return file_progress_exit_status(code);
}

static int writable_check(const struct sum_output *output, struct reason *reason)
{
	const struct weights_folder *like = output->like;
	struct output_file file;
	struct new_folder folder;
	int code;

	if (like && !like->is_file) {
		code = new_folder_begin(output->path, false, &folder, reason);
		new_folder_abandon(&folder);
		return code;
	}
	if (like && (like->is_pickled ? name_ends(output->path, ".safetensors") : output_name_is_torch(output->path)))
		return reason_set(reason, EMAD_EARGUMENT, "--like writes the format of %s: give %s the same ending",
				  input_file_name(like->path), input_file_name(output->path));
	code = output_file_open(output->path, &file, reason);
	if (code)
		return code;
	code = output_file_begin(&file, reason);
	output_file_abandon(&file);
	output_file_close(&file);
	return code;
}

int sum_output_open(const struct emactl *emactl, struct sum_output_options options, struct sum_output *ret_output)
{
	struct reason reason = {""};
	int code;

	*ret_output = (struct sum_output){.path = options.path};
	if (options.like && options.dtype)
		return output_error(emactl, EMAD_EARGUMENT,
				    "--dtype cannot be combined with --like, which uses that model's dtypes");
	code = like_option_open(emactl, options.like, &ret_output->like);
	if (!code && !options.like)
		code = torch_file_check(emactl, options.path);
	if (code || !options.path)
		return code;
	code = writable_check(ret_output, &reason);
	(void)snprintf(ret_output->staged.text, sizeof(ret_output->staged.text), "%s", options.path);
	if (!code && (options.like || output_name_is_torch(options.path))) {
		code = scratch_open(&ret_output->scratch, options.path, &reason);
		ret_output->staged = scratch_path(&ret_output->scratch, "result.safetensors");
	}
	return code ? failure_print(emactl, code, &reason) : 0;
}

int sum_output_finish(const struct emactl *emactl, const struct sum_output *output, uint64_t *file_bytes)
{
	const char *const words[] = {"emad._emactl", "convert", output->staged.text, output->path};
	struct file_progress copying;
	const struct emad_export_options options = {.progress = file_progress_progress, .context = &copying};
	struct folder_export_info result = {0};
	struct reason reason = {""};
	json_t *answer = NULL;
	int code;

	if (!output->scratch.directory.path[0])
		return 0;
	file_progress_begin(&copying, emactl);
	if (output->like)
		code = folder_export_file(output->staged.text, output->like, output->path, &options, &result, &reason);
	else
		code = torch_file_run(words, sizeof(words) / sizeof(words[0]), &copying, &answer, &reason);
	file_progress_end(&copying);
	if (code)
		return failure_print(emactl, code, &reason);
	like_option_notes(emactl, result.note);
	*file_bytes = answer ? member_number(answer, "file_bytes", 0) : result.info.file_bytes;
	json_decref(answer);
	return 0;
}

void sum_output_close(struct sum_output *output)
{
	scratch_close(&output->scratch);
	weights_folder_close(output->like);
}
