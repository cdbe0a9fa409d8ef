/*
 * Each file of the newest checkpoint becomes a sum of those files of the others that have any of its tensors. So the
 * checkpoints need not be divided into files in the same way. See folder_merge.h.
 */
#include "client/emactl/files/folder_merge.h"

#include "client/connection/error.h"
#include "client/emactl/files/further_weights.h"
#include "client/emactl/files/new_folder.h"
#include "client/emactl/files/weights_folder.h"
#include "client/sums/merge.h"
#include "client/sums/merge_check.h"
#include "proto/util/name.h"

#include <errno.h>
#include <fcntl.h>
#include <fts.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* The writing of one merged directory. */
struct job {
	const struct blend *blend;       /* borrowed; its inputs are the directories */
	struct weights_folder **folders; /* owned; one for each of these inputs */
	uint64_t done_bytes;             /* read for the files that are finished */
	uint64_t total_bytes;
	uint64_t file_bytes; /* written */
};

/* ---- the checkpoints ------------------------------------------------------------------------------------------ */

static const char *name_of(const struct weights_folder *component)
{
	return strrchr(component->path, '/') + 1;
}

/* Returns the component of a checkpoint that is called like `wanted`, or the checkpoint if `wanted` is no component. */
static const struct weights_folder *counterpart_of(const struct weights_folder *wanted,
						   const struct weights_folder *checkpoint)
{
	for (uint32_t i = 0; wanted->is_component && i < checkpoint->component_count; i++) {
		if (strcmp(name_of(checkpoint->components[i]), name_of(wanted)) == 0)
			return checkpoint->components[i];
	}
	return wanted->is_component ? NULL : checkpoint;
}

/* Whether the tensors of two checkpoints' files are the same ones if they have the same names. */
static bool may_correspond(const struct weights_part *a, const struct weights_part *b)
{
	return !(a->is_twin || b->is_twin) || strcmp(a->name, b->name) == 0;
}

/* Finds a tensor of `part` in another checkpoint. */
static const struct safetensors_entry *tensor_find(const struct weights_folder *folder, const struct weights_part *part,
						   const char *name)
{
	const struct safetensors_entry *found = NULL;

	for (uint32_t i = 0; folder && i < folder->part_count && !found; i++)
		if (may_correspond(part, &folder->parts[i]))
			found = safetensors_find(folder->parts[i].contents, name);
	return found;
}

/* Checks that a checkpoint has all tensors of a directory and of its components. */
static int tensors_check(const struct weights_folder *folder, const struct weights_folder *checkpoint,
			 struct reason *reason)
{
	const struct weights_folder *other = counterpart_of(folder, checkpoint);
	int code = 0;

	for (uint32_t i = 0; i < folder->part_count; i++) {
		const struct safetensors *contents = folder->parts[i].contents;

		for (uint32_t k = 0; k < contents->entry_count && !code; k++)
			code = blend_tensor_check((other ? other : checkpoint)->path, &contents->entries[k],
						  tensor_find(other, &folder->parts[i], contents->entries[k].name),
						  reason);
	}
	for (uint32_t i = 0; i < folder->component_count && !code; i++)
		code = tensors_check(folder->components[i], checkpoint, reason);
	return code;
}

static int files_check(struct parts *parts, const struct weights_folder *folder, struct reason *reason)
{
	int code = 0;

	for (uint32_t i = 0; i < folder->part_count && !code; i++)
		code = merge_check_file(parts, folder->parts[i].path, reason);
	for (uint32_t i = 0; i < folder->component_count && !code; i++)
		code = files_check(parts, folder->components[i], reason);
	return code;
}

/* Hashes the safetensors files in and below a directory, because checkpoints may differ in a head alone. */
static int files_hash(const char *path, bool is_whole, uint64_t *checksum, struct reason *reason)
{
	char *const roots[] = {(char *)(uintptr_t)path, NULL};
	FTS *tree = fts_open(roots, FTS_LOGICAL | FTS_NOCHDIR, NULL);
	int code = tree ? 0 : -errno;

	for (FTSENT *entry; !code && (entry = fts_read(tree));) {
		if (entry->fts_level > 0 &&
		    (!kept_files_is_of_model(entry->fts_name) || strcmp(entry->fts_name, "ema") == 0))
			fts_set(tree, entry, FTS_SKIP);
		else if (entry->fts_info == FTS_F && name_ends(entry->fts_name, ".safetensors"))
			code = merge_check_hash(entry->fts_path, is_whole, checksum, reason);
	}
	if (tree)
		fts_close(tree);
	return code;
}

/* Adds a checkpoint to the parts. Its first file tells the step, if any does. */
static int part_add(struct parts *parts, const struct weights_folder *folder, struct reason *reason)
{
	const struct weights_folder *first = folder->part_count > 0 ? folder : folder->components[0];
	const int code = parts_add(parts, first->parts[0].path, reason);
	char *path;
	size_t bytes = strlen(folder->path);

	if (code)
		return code;
	/* The order comes from the numbers in the directories' names, with or without a slash behind them. */
	while (bytes > 1 && folder->path[bytes - 1] == '/')
		bytes--;
	path = parts->items[parts->count - 1].path;
	path[bytes] = '\0';
	return files_check(parts, folder, reason);
}

/* Makes a part of each directory, and checks that all have the tensors of the first one, and no others. */
static int parts_collect(const char *const *paths, size_t path_count, struct parts *parts, struct reason *reason)
{
	struct weights_folder *first = NULL;
	int code = weights_folder_open_checkpoint(paths[0], &first, reason);

	if (!code)
		code = part_add(parts, first, reason);
	for (size_t i = 1; i < path_count && !code; i++) {
		struct weights_folder *folder = NULL;

		code = weights_folder_open_checkpoint(paths[i], &folder, reason);
		if (!code)
			code = tensors_check(first, folder, reason);
		if (!code)
			code = tensors_check(folder, first, reason);
		if (!code)
			code = part_add(parts, folder, reason);
		weights_folder_close(folder);
	}
	weights_folder_close(first);
	return code;
}

/* ---- writing -------------------------------------------------------------------------------------------------- */

/* How many bytes the sum of one file reads. */
static uint64_t read_bytes(const struct job *job, const struct weights_part *part)
{
	uint64_t bytes = 0;

	for (uint32_t i = 0; i < part->contents->entry_count; i++) {
		const struct safetensors_entry *entry = &part->contents->entries[i];

		bytes += entry->bytes * (dtype_is_float(entry->dtype) ? job->blend->input_count : 1);
	}
	return bytes;
}

static void total_count(struct job *job, const struct weights_folder *folder)
{
	for (uint32_t i = 0; i < folder->part_count; i++)
		job->total_bytes += read_bytes(job, &folder->parts[i]);
	for (uint32_t i = 0; i < folder->component_count; i++)
		total_count(job, folder->components[i]);
}

/* The emad_progress of one file's sum. It reports that of the whole directory. */
static int progress_tell(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	const struct job *job = context;
	const struct blend *blend = job->blend;

	(void)total_bytes;
	return blend->progress ? blend->progress(blend->context, job->done_bytes + done_bytes, job->total_bytes) : 0;
}

static bool shares_tensor(const struct safetensors *a, const struct safetensors *b)
{
	for (uint32_t i = 0; i < a->entry_count; i++) {
		if (safetensors_find(b, a->entries[i].name))
			return true;
	}
	return false;
}

/* Writes the sum for a file of `like`, which is the newest checkpoint or one of its components. */
static int part_write(struct job *job, const struct weights_folder *like, const struct weights_part *part,
		      const char *path, struct reason *reason)
{
	struct blend blend = *job->blend;
	struct blend_input *inputs;
	uint64_t file_bytes = 0;
	size_t count_max = 1;
	int code;

	for (uint32_t i = 0; i < job->blend->input_count; i++)
		count_max += counterpart_of(like, job->folders[i])->part_count;
	inputs = calloc(count_max, sizeof(*inputs));
	if (!inputs)
		return -ENOMEM;
	blend.inputs = inputs;
	blend.input_count = 0;
	blend.are_shards = true;
	blend.progress = progress_tell;
	blend.context = job;
	for (uint32_t i = 0; i < job->blend->input_count; i++) {
		const struct weights_folder *folder = counterpart_of(like, job->folders[i]);

		for (uint32_t k = 0; k < folder->part_count; k++) {
			const struct weights_part *other = &folder->parts[k];

			if (other == part)
				blend.newest = blend.input_count;
			if (other == part ||
			    (may_correspond(part, other) && shares_tensor(part->contents, other->contents)))
				inputs[blend.input_count++] = (struct blend_input){
					.path = other->path, .weight = job->blend->inputs[i].weight};
		}
	}
	code = merge_write(&blend, path, &file_bytes, reason);
	job->done_bytes += read_bytes(job, part);
	job->file_bytes += file_bytes;
	free(inputs);
	return code;
}

/* Fills the empty directory `path` like the newest checkpoint, or like one of its components. */
static int folder_fill(struct job *job, const struct weights_folder *like, const char *path, struct reason *reason)
{
	const int fd = open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	struct kept_files *files = NULL;
	char inner[PATH_MAX];
	int code;

	if (fd < 0)
		return reason_set(reason, -errno, "cannot open %s: %s", input_file_name(path), strerrordesc_np(errno));
	code = kept_files_create(like->path, NULL, &files, reason);
	if (!code)
		code = kept_files_write(files, false, fd, reason);
	kept_files_destroy(files);
	if (!code && like->index)
		code = weights_folder_write_index(like, fd, NULL, NULL, reason);
	close(fd);
	for (uint32_t i = 0; i < like->part_count && !code; i++) {
		snprintf(inner, sizeof(inner), "%s/%s", path, like->parts[i].name);
		code = part_write(job, like, &like->parts[i], inner, reason);
	}
	for (uint32_t i = 0; i < like->component_count && !code; i++) {
		snprintf(inner, sizeof(inner), "%s/%s", path, name_of(like->components[i]));
		if (mkdir(inner, 0777) < 0)
			return reason_set(reason, -errno, "cannot create %s: %s", input_file_name(inner),
					  strerrordesc_np(errno));
		code = folder_fill(job, like->components[i], inner, reason);
	}
	return code;
}

static int job_run(struct job *job, const char *path, struct reason *reason)
{
	const struct weights_folder *newest = job->folders[job->blend->newest];
	struct new_folder target;
	int code = 0;

	/* Again, because a trainer may have changed the directories since, and a sum of shards does not notice gaps. */
	for (uint32_t i = 0; i < job->blend->input_count && !code; i++)
		code = tensors_check(newest, job->folders[i], reason);
	total_count(job, newest);
	/* After this call an interrupt ends the work in order, so that the unfinished directory is removed. */
	if (!code && progress_tell(job, 0, 0))
		code = -ECANCELED;
	if (!code)
		code = new_folder_begin(path, false, &target, reason);
	if (code)
		return code;
	code = folder_fill(job, newest, target.temporary.path, reason);
	if (!code)
		code = further_weights_merge(job->blend, target.temporary.path, job->blend->context, reason);
	if (!code)
		code = new_folder_commit(&target, reason);
	new_folder_abandon(&target);
	return code;
}

/* The blend_writer for directories. */
static int folder_write(const struct blend *blend, const char *path, uint64_t *ret_file_bytes, struct reason *reason)
{
	struct job job = {.blend = blend, .folders = calloc(blend->input_count, sizeof(struct weights_folder *))};
	int code = job.folders ? 0 : -ENOMEM;

	for (uint32_t i = 0; i < blend->input_count && !code; i++)
		code = weights_folder_open_checkpoint(blend->inputs[i].path, &job.folders[i], reason);
	if (!code)
		code = job_run(&job, path, reason);
	if (!code)
		*ret_file_bytes = job.file_bytes;
	for (uint32_t i = 0; job.folders && i < blend->input_count; i++)
		weights_folder_close(job.folders[i]);
	free(job.folders);
	return code;
}

int folder_merge(const char *const *paths, size_t path_count, const char *output,
		 const struct emad_merge_options *options, struct emad_sum **ret_sum)
{
	struct reason reason = {""};
	struct parts parts = {0};
	int code = parts_collect(paths, path_count, &parts, &reason);

	if (!code)
		code = merge_check_parts(&parts, options->shape, files_hash, &reason);
	if (!code)
		code = merge_parts(&parts, (struct merge_output){output, folder_write}, options, ret_sum, &reason);
	parts_finish(&parts);
	return error_report(code, &reason);
}
