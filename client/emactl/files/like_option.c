/*
 * See like_option.h.
 */
#include "client/emactl/files/like_option.h"

int like_option_open(const struct emactl *emactl, const char *path,
		     int (*open)(const char *, struct weights_folder **, struct reason *),
		     struct weights_folder **ret_like)
{
	struct reason reason = {""};
	int code;

	if (!path)
		return emactl->patterns[0] ? output_error(emactl, EMAD_EARGUMENT, "--skip goes with --like") : 0;
	code = open(path, ret_like, &reason);
	if (code)
		return output_error(emactl, code, "--like: %s", reason.text);
	(*ret_like)->skipped = emactl->patterns;
	return 0;
}
