/*
 * See compact.h.
 */
#include "daemon/io/store/compact.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/read.h"
#include "proto/format/image.h"
#include "proto/format/safetensors.h"
#include "proto/format/safetensors_write.h"

enum { VERSION_BYTES_MAX = 8 << 20 }; /* a larger file would shrink by about 1% or less */

/* The header's bytes after its first blank page. That page stays, because a copy of the run may get a longer name. */
static uint64_t padding_measure(const struct files_place *place, int directory, const char *name)
{
	char page[IMAGE_PAGE_BYTES + 1] = "";
	uint64_t file_bytes, header_bytes = UINT64_MAX, done = 0;
	struct reason ignored;
	bool is_blank = false;
	int fd;

	if (files_file_open(place, directory, name, &file_bytes, &fd, &ignored) != 0)
		return 0;
	while (!is_blank && done < header_bytes &&
	       files_bytes_read(place, fd, name, (uint8_t *)page, IMAGE_PAGE_BYTES, &ignored) == 0) {
		if (done == 0)
			header_bytes = image_data_offset((const uint8_t *)page);
		done += IMAGE_PAGE_BYTES;
		is_blank = strspn(page, " ") == IMAGE_PAGE_BYTES;
	}
	place->calls->close(fd);
	return is_blank && done < header_bytes && header_bytes <= file_bytes ? header_bytes - done : 0;
}

static int entry_count(void *context, const char *name)
{
	(void)name;
	++*(uint64_t *)context;
	return 0;
}

/* Whether a version has nothing but its checkpoint's manifest and files. A copy would lack a mark or a user's file. */
static bool is_bare(const struct files_place *place, int version, int checkpoint, uint32_t file_count)
{
	struct reason ignored;
	uint64_t count = 0;

	return files_directory_list(place, version, "", entry_count, &count, &ignored) == 0 &&
	       files_directory_list(place, checkpoint, "", entry_count, &count, &ignored) == 0 &&
	       count == UINT64_C(2) + file_count;
}

uint64_t files_compact_measure(const struct files_place *place, int fd, const struct stored_directory *version)
{
	char checkpoint[GENERATION_NAME_BYTES], name[GENERATION_FILE_NAME_BYTES];
	struct reason ignored;
	uint64_t bytes = 0;
	int inner;

	if (version->bytes > VERSION_BYTES_MAX || version->checkpoint_count != 1 || version->has_displaced)
		return 0;
	generation_name_write(&version->checkpoints[0].name, checkpoint);
	if (files_directory_open_in(place, fd, checkpoint, false, &inner, &ignored) != 0)
		return 0;
	for (uint32_t p = 0; p < version->summary.profile_count; p++) {
		generation_file_name(version->summary.profiles[p], name);
		bytes += padding_measure(place, inner, name);
	}
	if (!is_bare(place, fd, inner, version->summary.profile_count))
		bytes = 0;
	place->calls->close(inner);
	return bytes;
}

/* Verifies the file first, because the copy gets a new checksum, which would hide any damage. */
static int file_read(const struct files_place *place, int directory, struct store_file *file, struct reason *reason)
{
	char name[GENERATION_FILE_NAME_BYTES];
	uint64_t bytes, header_bytes, padding_bytes;
	int fd, code;

	generation_file_name(file->profile, name);
	code = files_file_open(place, directory, name, &bytes, &fd, reason);
	if (code)
		return code;
	file->bytes = malloc(file->byte_count);
	code = file->bytes ? files_average_read(place, fd, name, file, reason) : -ENOMEM;
	place->calls->close(fd);
	padding_bytes = code || bytes != file->byte_count ? 0 : padding_measure(place, directory, name);
	if (padding_bytes == 0)
		return code;
	header_bytes = image_data_offset(file->bytes);
	/* The blank page may have been a part of somebody's metadata. */
	if (image_header_end(file->bytes, header_bytes) > header_bytes - padding_bytes)
		return 0;
	memmove(file->bytes + header_bytes - padding_bytes, file->bytes + header_bytes, bytes - header_bytes);
	safetensors_write_size(file->bytes, header_bytes - padding_bytes - SAFETENSORS_SIZE_BYTES);
	file->byte_count -= padding_bytes;
	return 0;
}

/* Keeps the manifest's text up to its list of files, with room for a new list. */
static int manifest_read(const struct files_place *place, int directory, struct job_save *save,
			 struct generation_summary *ret_summary, struct reason *reason)
{
	size_t bytes;
	char *text;
	int code = files_manifest_read(place, directory, &text, &bytes, reason);

	if (code)
		return code;
	code = generation_parse(text, bytes, ret_summary, NULL, reason);
	if (!code && ret_summary->average_id != save->run.id)
		code = reason_set(reason, -ENOENT, "another run's version has replaced it");
	if (!code && !(save->manifest = malloc(bytes + GENERATION_END_BYTES_MAX)))
		code = -ENOMEM;
	if (!code) {
		save->manifest_bytes = generation_text_cut(text, bytes);
		memcpy(save->manifest, text, save->manifest_bytes);
	}
	free(text);
	return code || save->manifest_bytes > 0 ? code : generation_corrupt(reason, "files");
}

int files_compact_read(const struct files_place *place, struct store_job *job)
{
	struct generation_summary summary = {.file_count = 0};
	struct job_save *save = &job->save;
	char name[GENERATION_NAME_BYTES];
	struct files_directory version;
	int inner, code = files_model_open(place, job->directory, &version, &job->reason);

	generation_name_write(&save->name, name);
	if (!code)
		code = files_directory_open_in(place, version.fd, name, false, &inner, &job->reason);
	if (code) {
		files_directory_close(place, &version);
		return code;
	}
	code = manifest_read(place, inner, save, &summary, &job->reason);
	if (!code && !is_bare(place, version.fd, inner, summary.file_count))
		code = reason_set(&job->reason, -ENOTEMPTY, "it has a mark, or files that are not emad's");
	files_directory_close(place, &version);
	for (uint32_t i = 0; !code && i < summary.file_count; i++) {
		struct store_file *file = &save->files[save->file_count++];

		*file = (struct store_file){.byte_count = summary.files[i].bytes};
		file->checksum = summary.files[i].checksum;
		strcpy(file->profile, summary.files[i].profile);
		code = file_read(place, inner, file, &job->reason);
	}
	place->calls->close(inner);
	return code;
}
