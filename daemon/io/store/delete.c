/*
 * See delete.h.
 */
#include "daemon/io/store/delete.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "daemon/core/common/retention.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/write.h"
#include "proto/format/read_record.h"
#include "proto/util/name.h"

/* An open directory whose contents are being deleted. */
struct deletion {
	const struct files_place *place;
	int fd;
	int error;
	struct reason *reason;
};

static void file_delete(struct deletion *deletion, const char *name)
{
	if (deletion->place->calls->unlinkat(deletion->fd, name, 0) != 0 && errno != ENOENT && errno != EISDIR)
		deletion->error = files_failed(deletion->place, deletion->reason, "cannot remove", name);
}

/* Whether a file has the name of the profile in its header. A copy or an export has another name. */
static bool is_average(struct deletion *deletion, const char *name)
{
	char profile[PROFILE_NAME_BYTES_MAX + 1], own_name[GENERATION_FILE_NAME_BYTES];
	struct reason why = {""};
	const int code = files_profile_read(deletion->place, deletion->fd, name, profile, &why);

	/* After an I/O error the manifest stays, so that the next checkpoint tries again. */
	if (code && code != STATUS_ECORRUPT && code != -EACCES)
		deletion->error = reason_set(deletion->reason, code, "%s", why.text);
	if (code)
		return false;
	generation_file_name(profile, own_name);
	return strcmp(name, own_name) == 0;
}

static int safetensors_delete(void *context, const char *name)
{
	struct deletion *deletion = context;

	if (name_ends(name, ".safetensors") && is_average(deletion, name))
		file_delete(deletion, name);
	return 0;
}

static int temporary_delete(void *context, const char *name)
{
	if (name[0] == '.' && name_ends(name, ".safetensors.tmp"))
		file_delete(context, name);
	return 0;
}

static int manifest_or_snapshot_delete(void *context, const char *name)
{
	const struct deletion *deletion = context;
	char snapshot[RETENTION_NAME_BYTES];
	uint64_t step;
	const char *final;

	snprintf(snapshot, sizeof snapshot, "%.*s", (int)sizeof snapshot - 1, name + 1);
	final = retention_name_parse(snapshot, &step) ? snapshot : FILES_MANIFEST;
	if (name[0] == '.' && strncmp(name + 1, final, strlen(final)) == 0 &&
	    files_is_temporary_suffix(name + 1 + strlen(final)))
		(void)deletion->place->calls->unlinkat(deletion->fd, name, 0);
	return 0;
}

void files_temporaries_delete(const struct files_place *place, int directory)
{
	struct deletion deletion = {.place = place, .fd = directory};
	struct reason ignored;

	(void)files_directory_list(place, directory, ".", manifest_or_snapshot_delete, &deletion, &ignored);
}

/* Deletes the averages that the manifest lists. If there is no intact manifest, their headers have to decide. */
static int averages_delete(struct deletion *deletion)
{
	const struct files_place *place = deletion->place;
	struct generation_summary summary = {.file_count = 0};
	char name[GENERATION_FILE_NAME_BYTES], *text = NULL;
	size_t bytes;
	int code = files_manifest_read(place, deletion->fd, &text, &bytes, deletion->reason);

	if (!code)
		code = generation_parse(text, bytes, &summary, NULL, deletion->reason);
	free(text);
	if (code == STATUS_ECORRUPT || code == STATUS_EVERSION)
		code = files_directory_list(place, deletion->fd, ".", safetensors_delete, deletion, deletion->reason);
	for (uint32_t i = 0; i < summary.file_count; i++) {
		generation_file_name(summary.files[i].profile, name);
		file_delete(deletion, name);
	}
	return code ? code : deletion->error;
}

/* Deletes emad's files in a checkpoint's directory. is_retry: if the manifest is gone, all of them are. */
static int contents_delete(const struct files_place *place, int model, const char *name, bool is_retry,
			   struct reason *reason)
{
	const char *const others[] = {FILES_MARK, FILES_REASON, FILES_MANIFEST};
	struct deletion deletion = {.place = place, .reason = reason};
	uint64_t bytes, written_us;
	int code = files_directory_open_in(place, model, name, false, &deletion.fd, reason);

	if (code)
		return code;
	if (files_entry_of(name) == FILES_ENTRY_UNFINISHED)
		code = files_directory_list(place, deletion.fd, ".", temporary_delete, &deletion, reason);
	if (!code && (!is_retry || files_file_look(place, deletion.fd, FILES_MANIFEST, &bytes, &written_us))) {
		files_temporaries_delete(place, deletion.fd);
		code = averages_delete(&deletion);
		for (size_t i = 0; !code && i < sizeof others / sizeof others[0]; i++) {
			file_delete(&deletion, others[i]);
			code = deletion.error;
		}
	}
	place->calls->close(deletion.fd);
	return code;
}

static int directory_delete(const struct files_place *place, int model, const char *name, struct reason *reason)
{
	if (place->calls->unlinkat(model, name, AT_REMOVEDIR) == 0)
		return 0;
	if (errno == ENOTEMPTY || errno == EEXIST)
		return reason_set(reason, -ENOTEMPTY,
				  "the directory has files that emad has not written, or that are still open");
	return files_failed(place, reason, "cannot remove", name);
}

static void remainder_report(const char *name, const struct reason *why, struct reason *warning)
{
	reason_set(warning, 0, "the directory '%s' of an old checkpoint cannot be deleted: %.300s", name, why->text);
}

int files_checkpoint_hide(const struct files_place *place, int model, const char *name, char *ret_name)
{
	snprintf(ret_name, FILES_ASIDE_NAME_BYTES, "%.*s.deleted", GENERATION_NAME_BYTES - 1, name + (name[0] == '.'));
	return files_name_aside(place, model, name, ret_name);
}

int files_checkpoint_delete(const struct files_place *place, int model, const char *name, struct reason *reason)
{
	char hidden[FILES_ASIDE_NAME_BYTES];
	struct reason why = {""};

	if (files_checkpoint_hide(place, model, name, hidden) != 0)
		return files_failed(place, reason, "cannot remove", name);
	if (contents_delete(place, model, hidden, false, &why) != 0 ||
	    directory_delete(place, model, hidden, &why) != 0)
		remainder_report(hidden, &why, reason);
	return 0;
}

void files_unfinished_delete(const struct files_place *place, int model, const char *name, struct reason *warning)
{
	char hidden[FILES_ASIDE_NAME_BYTES];
	struct reason why = {""};

	/* The directory may have no manifest, so it keeps its name until emad's own files are gone. */
	if (contents_delete(place, model, name, false, &why) != 0)
		remainder_report(name, &why, warning);
	else if (directory_delete(place, model, name, &why) != 0)
		remainder_report(files_checkpoint_hide(place, model, name, hidden) == 0 ? hidden : name, &why, warning);
}

static int leftover_delete(void *context, const char *name)
{
	const struct deletion *model = context;
	const enum files_entry kind = files_entry_of(name);
	struct reason ignored;

	if (kind == FILES_ENTRY_UNFINISHED)
		files_unfinished_delete(model->place, model->fd, name, model->reason);
	else if (kind == FILES_ENTRY_DELETED && contents_delete(model->place, model->fd, name, true, &ignored) == 0)
		(void)directory_delete(model->place, model->fd, name, &ignored);
	return 0;
}

void files_leftovers_delete(const struct files_place *place, int model, struct reason *warning)
{
	struct deletion deletion = {.place = place, .fd = model, .reason = warning};
	struct reason ignored;

	(void)files_directory_list(place, model, "checkpoints", leftover_delete, &deletion, &ignored);
}

static int displaced_delete(void *context, const char *name)
{
	const struct deletion *model = context;

	if (files_entry_of(name) == FILES_ENTRY_DISPLACED && !files_is_marked(model->place, model->fd, name))
		(void)files_checkpoint_delete(model->place, model->fd, name, model->reason);
	return 0;
}

int files_checkpoints_delete(const struct files_place *place, int model, struct reason *reason)
{
	struct deletion deletion = {.place = place, .fd = model, .reason = reason};
	struct files_names names = {NULL, 0, 0};
	char name[GENERATION_NAME_BYTES];
	int code;

	files_leftovers_delete(place, model, reason);
	(void)files_directory_list(place, model, "checkpoints", displaced_delete, &deletion, reason);
	code = files_names_list(place, model, &files_checkpoints, &names, reason);
	for (size_t i = 0; !code && i < names.count; i++) {
		generation_name_write(&names.items[i], name);
		if (!files_is_marked(place, model, name))
			code = files_checkpoint_delete(place, model, name, reason);
	}
	free(names.items);
	(void)unlinkat(model, READ_RECORD_NAME, 0);
	return code;
}
