/*
 * See sum_output.h.
 */
#include "client/emactl/files/sum_output.h"

#include "client/emactl/files/folder_export.h"
#include "client/emactl/files/new_folder.h"
#include "client/emactl/terminal/file_progress.h"

#include <string.h>
#include <unistd.h>

int sum_output_open(const struct emactl *emactl, struct sum_output_options options, struct sum_output *ret_output)
{
	struct reason reason = {""};
	struct new_folder folder;
	int code;

	*ret_output = (struct sum_output){.path = options.path};
	if (options.skip && !options.like)
		return output_error(emactl, EMAD_EARGUMENT, "--skip goes with --like");
	if (options.like && options.dtype)
		return output_error(emactl, EMAD_EARGUMENT,
				    "--dtype cannot be combined with --like, which uses that model's dtypes");
	if (!options.path)
		return 0;
	if (!options.like) {
		ret_output->staged = torch_file_staged(options.path);
		return torch_file_check(emactl, options.path);
	}
	code = new_folder_begin(options.path, false, &folder, &reason);
	if (code) {
		(void)output_error(emactl, code, "%s", reason.text);
		return file_progress_exit_status(code);
	}
	(void)snprintf(ret_output->staged.path, sizeof(ret_output->staged.path), "%s.safetensors", folder.temporary);
	new_folder_abandon(&folder);
	return like_option_open(emactl, options.like, weights_folder_open_any, &ret_output->like);
}

int sum_output_finish(const struct emactl *emactl, const struct sum_output *output, uint64_t *file_bytes)
{
	struct file_progress copying;
	const struct emad_export_options options = {.progress = file_progress_progress, .context = &copying};
	struct folder_export_info result;
	struct reason reason = {""};
	int code;

	if (!output->like)
		return torch_file_finish(emactl, output->path, file_bytes);
	file_progress_begin(&copying, emactl);
	code = folder_export_file(output->staged.path, output->like, output->path, &options, &result, &reason);
	(void)unlink(output->staged.path);
	file_progress_end(&copying, code);
	if (code) {
		(void)output_error(emactl, code, "%s", reason.text[0] ? reason.text : status_text(code));
		return file_progress_exit_status(code);
	}
	if (result.note[0])
		output_note(emactl, "%s", result.note);
	*file_bytes = result.info.file_bytes;
	return 0;
}

void sum_output_close(struct sum_output *output)
{
	weights_folder_close(output->like);
}
