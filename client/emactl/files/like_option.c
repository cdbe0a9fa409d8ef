/*
 * See like_option.h.
 */
#include "client/emactl/files/like_option.h"

#include <string.h>

int like_option_open(const struct emactl *emactl, const char *path, struct weights_folder **ret_like)
{
	struct reason reason = {""};
	int code;

	if (!path)
		return emactl->patterns[0] ? output_error(emactl, EMAD_EARGUMENT, "--skip goes with --like") : 0;
	code = weights_folder_open_any(path, ret_like, &reason);
	if (code)
		return output_error(emactl, code, "--like: %s", reason.text);
	(*ret_like)->skipped = emactl->patterns;
	return 0;
}

void like_option_notes(const struct emactl *emactl, const char *notes)
{
	for (size_t bytes; (bytes = strcspn(notes, "\n")) > 0; notes += bytes + (notes[bytes] == '\n'))
		output_note(emactl, "%.*s", (int)bytes, notes);
}

bool like_option_is_directory(const struct weights_folder *like)
{
	return like && !like->is_file;
}

const char *like_option_ending(const struct weights_folder *like)
{
	const char *dot = like ? strrchr(basename(like->path), '.') : NULL;

	if (like_option_is_directory(like))
		return "";
	if (!like || !like->is_pickled)
		return ".safetensors";
	return dot ? dot : ".pt";
}
