/*
 * Names that sort by their steps, and going through a directory for them. See file_rotation.h.
 */
#include "client/emactl/watch/file_rotation.h"

#include "client/emactl/files/new_folder.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

const char FILE_ROTATION_SUFFIX[] = ".safetensors";

enum { STEP_DIGITS = 20 };

/* "run42%net.ema." */
static size_t prefix_write(const char *model, const char *profile, char name[ROTATION_NAME_BYTES])
{
	const int bytes = snprintf(name, ROTATION_NAME_BYTES, "%.*s.%.*s.", MODEL_NAME_BYTES_MAX, model,
	                           PROFILE_NAME_BYTES_MAX, profile);

	for (char *at = name; *at; at++) {
		if (*at == '/')
			*at = '%';
	}
	return (size_t)bytes;
}

void file_rotation_name(const char *model, const char *profile, const uint64_t *step, const char *suffix,
                        char name[ROTATION_NAME_BYTES])
{
	const size_t bytes = prefix_write(model, profile, name);

	if (step)
		snprintf(name + bytes, ROTATION_NAME_BYTES - bytes, "%0*" PRIu64 "%s", STEP_DIGITS, *step, suffix);
	else
		snprintf(name + bytes, ROTATION_NAME_BYTES - bytes, "next%s", suffix);
}

static bool name_fits(const char *name, const char *prefix, size_t prefix_bytes, const char *suffix)
{
	return strncmp(name, prefix, prefix_bytes) == 0 &&
	       strspn(name + prefix_bytes, "0123456789") == STEP_DIGITS &&
	       strcmp(name + prefix_bytes + STEP_DIGITS, suffix) == 0;
}

int file_rotation_trim(const char *directory, const char *model, const char *profile, const char *suffix, uint64_t count,
                       const char *kept, struct reason *reason)
{
	char prefix[ROTATION_NAME_BYTES], path[4096];
	const size_t prefix_bytes = prefix_write(model, profile, prefix);
	struct dirent **entries;
	int entry_count, code = 0;
	uint64_t left = 0;

	entry_count = scandir(directory, &entries, NULL, alphasort);
	if (entry_count < 0)
		return reason_set(reason, -errno, "cannot list %s: %s", directory, status_text(-errno));
	for (int i = 0; i < entry_count; i++)
		left += name_fits(entries[i]->d_name, prefix, prefix_bytes, suffix);
	for (int i = 0; i < entry_count; i++) {
		if (left > count && name_fits(entries[i]->d_name, prefix, prefix_bytes, suffix) &&
		    strcmp(entries[i]->d_name, kept) != 0 && !code) {
			left--;
			snprintf(path, sizeof(path), "%s/%s", directory, entries[i]->d_name);
			code = folder_remove(path, reason);
		}
		free(entries[i]);
	}
	free(entries);
	return code;
}
