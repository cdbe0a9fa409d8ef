/*
 * Reads the small text files that hold tokens, keys and certificates.
 */
#pragma once

#include "proto/wire/status.h"

enum secret_rule {
	SECRET_ANY,     /* A user's own file. It may be a pipe, for which the call waits. */
	SECRET_REGULAR, /* It must be a regular file, because the daemon cannot wait for a writer. */
	SECRET_PRIVATE, /* Besides, only its owner and its group may have access. */
};

/*
 * Reads a file of up to 1 MiB into *ret_text, which the caller frees. `setting` names the option or variable that has
 * the path, for messages. Returns 0, a negative errno, or STATUS_EARGUMENT.
 */
int secret_file_read(const char *setting, const char *path, enum secret_rule rule, char **ret_text,
		     struct reason *reason);
