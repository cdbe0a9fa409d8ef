/*
 * Writes an average as a Hugging Face folder. Another folder of the model gives the small files, the names, the dtypes and the
 * division into files. For inference engines that follow a training, the new folder may hold only what differs from the one
 * before. If the base is a single file, so is the result.
 */
#pragma once

#include "client/emactl/files/tensor_checksum.h"
#include "client/emactl/files/weights_folder.h"
#include "client/emad.h"

struct folder_export_info {
	struct emad_export_info info; /* tensor_count and file_bytes are those of the folder's weights */
	char note[2048];              /* lines for the user: what was copied from the base or left out; or "" */
};

/* What is remembered from one published version to the next. The caller zeroes it at first. */
struct publication {
	uint64_t number; /* of the version that is to be written */
	enum checksum_kind checksum;
	bool is_difference; /* write only what differs from the version before; false afterwards: everything was written */
	uint64_t complete_step; /* a version of this step or a later one is never a difference */
	bool is_known;      /* bytes are those of the version before */
	uint8_t *bytes;     /* owned; tensor after tensor */
	uint64_t byte_count;
	uint64_t updates, course; /* of the average in the version before; see course_sum */
	uint64_t written_bytes; /* of the files with tensors */
};

void publication_finish(struct publication *publication);

/*
 * Writes the newest version, or the one that options name, to path, where there must be nothing or an empty folder. The dtype
 * in options does not count; if `like` is pickled, their context is a struct file_progress.
 * The folder appears whole or not at all. If the daemon takes the version back meanwhile, this tries
 * again, three times in all. publication: NULL for a plain export. Codes of emad_export; STATUS_EARGUMENT: the average does not
 * fit `like`, or has trained tensors for which it has no place; mostly with a sentence.
 */
int folder_export(struct emad_client *client, const char *model, const char *profile, const struct weights_folder *like,
                  const char *path, const struct emad_export_options *options, struct publication *publication,
                  struct folder_export_info *ret_info, struct reason *reason);

/* As folder_export, with the weights of a safetensors file that nobody changes meanwhile. Of options, only the progress counts. */
int folder_export_file(const char *file, const struct weights_folder *like, const char *path, const struct emad_export_options *options,
                       struct folder_export_info *ret_info, struct reason *reason);
