/*
 * Claims a name by creating it, which is atomic on NFS too, and then renames over the claim. See file_rotation.h.
 */
#include "client/emactl/watch/file_rotation.h"

#include "client/emactl/files/new_folder.h"
#include "proto/wire/limits.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { STEP_DIGITS = 20 };

void file_rotation_finish(struct file_rotation *rotation)
{
	json_decref(rotation->written);
	json_decref(rotation->loaded);
}

static int name_claim(const struct file_rotation *rotation, const char *path)
{
	const int fd = rotation->has_directories ? -1 : open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0666);

	if (rotation->has_directories)
		return mkdir(path, 0777) < 0 ? -errno : 0;
	return fd < 0 || close(fd) < 0 ? -errno : 0;
}

int file_rotation_add(struct file_rotation *rotation, const char *model, const char *profile, uint64_t step,
                      char path[PATH_MAX], struct reason *reason)
{
	char name[MODEL_NAME_BYTES_MAX + PROFILE_NAME_BYTES_MAX + 64], claimed[PATH_MAX], number[24] = "";
	int code = -EEXIST;

	snprintf(name, sizeof(name), "%s.%s.%0*" PRIu64, model, profile, STEP_DIGITS, step);
	for (char *slash = name; (slash = strchr(slash, '/'));)
		*slash = '%';
	for (unsigned next = 2; code == -EEXIST; next++) {
		snprintf(claimed, sizeof(claimed), "%s/%s%s%s", rotation->directory, name, number, rotation->ending);
		code = name_claim(rotation, claimed);
		snprintf(number, sizeof(number), "-%u", next);
	}
	if (!code && rename(path, claimed) < 0) {
		code = -errno;
		remove(claimed);
	}
	if (code) {
		(void)folder_remove(path, NULL);
		return reason_set(reason, code, "cannot create %s: %s", claimed, status_text(code));
	}
	strcpy(path, claimed);
	if (!json_object_get(rotation->written, profile))
		json_object_set_new(rotation->written, profile, json_array());
	if (rotation->keep > 0)
		json_array_append_new(json_object_get(rotation->written, profile), json_string_nocheck(path));
	return 0;
}

int file_rotation_trim(struct file_rotation *rotation, const char *profile, const char *succeeded, struct reason *reason)
{
	json_t *paths = json_object_get(rotation->written, profile);
	int code = 0;

	if (succeeded && rotation->has_directories)
		json_object_set_new(rotation->loaded, profile, json_string_nocheck(succeeded));
	for (size_t i = 0; i + rotation->keep < json_array_size(paths) && !code;) {
		if (json_equal(json_array_get(paths, i), json_object_get(rotation->loaded, profile))) {
			i++;
			continue;
		}
		code = folder_remove(json_string_value(json_array_get(paths, i)), reason);
		json_array_remove(paths, i);
	}
	return code;
}
