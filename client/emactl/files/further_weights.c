/*
 * Walks the newest checkpoint, and all others beside it. See further_weights.h.
 */
#include "client/emactl/files/further_weights.h"

#include "client/emactl/files/foreign_file.h"
#include "client/emactl/files/kept_files.h"
#include "client/emactl/files/lora_check.h"
#include "client/emactl/files/torch_merge.h"
#include "client/emactl/requests/fields.h"
#include "client/files/input_file.h"
#include "client/sums/merge.h"
#include "proto/system/filesystem.h"
#include "proto/util/name.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { PIECE_BYTES = 64 << 10, DEPTH_MAX = 8 };

static int model_filter(const struct dirent *entry)
{
	return kept_files_is_of_model(entry->d_name);
}

static bool is_weights(const char *path)
{
	return kept_files_is_weights(path) || foreign_file_is_pickled(path) || name_ends(path, ".npy");
}

/* ---- one file of each checkpoint ------------------------------------------------------------------------------ */

/* The same path in each checkpoint, oldest first, and last in the result. */
struct place {
	char **paths; /* owned, with its texts */
	size_t count; /* of the checkpoints */
	const char *ratio;
	struct file_progress *copying;
};

static const char *newest_of(const struct place *place)
{
	return place->paths[place->count - 1];
}

static int place_enter(const struct place *parent, const char *name, struct place *ret_place)
{
	*ret_place = *parent;
	ret_place->paths = calloc(parent->count + 1, sizeof(*ret_place->paths));
	for (size_t i = 0; ret_place->paths && i <= parent->count; i++) {
		if (asprintf(&ret_place->paths[i], "%s/%s", parent->paths[i], name) < 0) {
			ret_place->paths[i] = NULL;
			return -ENOMEM;
		}
	}
	return ret_place->paths ? 0 : -ENOMEM;
}

static void place_finish(struct place *place)
{
	for (size_t i = 0; place->paths && i <= place->count; i++)
		free(place->paths[i]);
	free(place->paths);
}

/* Returns the path in the first checkpoint that lacks it, or NULL. */
static const char *missing_find(const struct place *place)
{
	for (size_t i = 0; i < place->count; i++) {
		if (access(place->paths[i], F_OK) < 0)
			return place->paths[i];
	}
	return NULL;
}

static bool files_equal(const char *left, const char *right)
{
	FILE *a = fopen(left, "re"), *b = fopen(right, "re");
	bool is_equal = a && b;

	while (is_equal && !feof(a)) {
		char of_a[PIECE_BYTES], of_b[PIECE_BYTES];
		const size_t count = fread(of_a, 1, sizeof(of_a), a);

		is_equal = !ferror(a) && fread(of_b, 1, sizeof(of_b), b) == count && memcmp(of_a, of_b, count) == 0;
	}
	if (a)
		fclose(a);
	if (b)
		fclose(b);
	return is_equal;
}

static bool is_frozen(const struct place *place)
{
	bool is_same = true;

	for (size_t i = 0; i + 1 < place->count && is_same; i++)
		is_same = files_equal(place->paths[i], newest_of(place));
	return is_same;
}

static int pickles_merge(const struct place *place, struct reason *reason)
{
	const struct torch_merge request = {
		.paths = (const char *const *)place->paths,
		.path_count = place->count,
		.output = place->paths[place->count],
		.shape = place->ratio,
		.may_lack_weights = true,
	};
	struct emad_sum *sum = NULL;
	json_t *answer = NULL;
	const int code = torch_merge_run(&request, place->copying, &sum, &answer, reason);

	emad_sum_free(sum);
	json_decref(answer);
	return code;
}

static int file_merge(const struct place *place, struct reason *reason)
{
	const char *newest = newest_of(place), *output = place->paths[place->count], *missing = missing_find(place);
	const struct emad_merge_options options = {
		.shape = place->ratio, .progress = file_progress_progress, .context = place->copying};
	int code;

	/* The file may have been copied with the small ones, or merged as a part of the model. */
	if (!kept_files_is_weights(newest))
		unlink(output);
	if (access(output, F_OK) == 0)
		return 0;
	if (missing)
		return reason_set(reason, STATUS_EMANIFEST,
				  "there is no %s to average with %s: leave that checkpoint out, or move the file away",
				  input_file_name(missing), input_file_name(newest));
	if (name_ends(newest, ".json") || is_frozen(place))
		return kept_files_copy(newest, output, reason);
	if (foreign_file_is_pickled(newest))
		return pickles_merge(place, reason);
	if (!name_ends(newest, ".safetensors"))
		return reason_set(
			reason, STATUS_EMANIFEST,
			"%s differs between the checkpoints, and emactl cannot average its format: save it as "
			"safetensors or with torch.save, or move it away",
			input_file_name(newest));
	code = emad_merge((const char *const *)place->paths, place->count, output, &options, NULL);
	return code ? reason_set(reason, code, "%s", emad_error()) : 0;
}

/* ---- directories ---------------------------------------------------------------------------------------------- */

static int directory_merge(const struct place *place, int depth, struct reason *reason);

/* Makes a subdirectory of the result with its small files, unless it is there. One that stays empty is removed. */
static int subdirectory_merge(const struct place *place, int depth, struct reason *reason)
{
	const char *output = place->paths[place->count];
	const bool is_new = mkdir(output, 0777) == 0;
	const int fd = open(output, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	struct kept_files *files = NULL;
	int code = 0;

	if (fd < 0)
		return reason_set(reason, -errno, "cannot create %s: %s", input_file_name(output),
				  strerrordesc_np(errno));
	if (is_new)
		code = kept_files_create(newest_of(place), NULL, &files, reason);
	if (!code)
		code = kept_files_write(files, false, fd, reason);
	kept_files_destroy(files);
	if (!code)
		code = directory_merge(place, depth, reason);
	if (!code && filesystem_sync_directory(fd) < 0)
		code = reason_set(reason, -errno, "cannot write %s: %s", input_file_name(output),
				  strerrordesc_np(errno));
	close(fd);
	rmdir(output);
	return code;
}

static int entry_merge(const struct place *parent, const char *name, int depth, struct reason *reason)
{
	struct place place;
	struct stat facts;
	int code = place_enter(parent, name, &place);
	const bool is_wanted = !code && !kept_files_is_apart(newest_of(parent), name, newest_of(&place));

	if (is_wanted && stat(newest_of(&place), &facts) == 0 && S_ISDIR(facts.st_mode)) {
		/* The callback for Hugging Face's Trainer saves an EMA only once it has begun. */
		if (depth < DEPTH_MAX && !(strcmp(name, "ema") == 0 && missing_find(&place)))
			code = subdirectory_merge(&place, depth + 1, reason);
	} else if (is_wanted && is_weights(newest_of(&place))) {
		code = file_merge(&place, reason);
	}
	place_finish(&place);
	return code;
}

static int directory_merge(const struct place *place, int depth, struct reason *reason)
{
	struct dirent **entries = NULL;
	const int count = scandir(newest_of(place), &entries, model_filter, alphasort);
	int code = count < 0 ? reason_set(reason, -errno, "cannot list %s: %s", input_file_name(newest_of(place)),
					  strerrordesc_np(errno))
			     : lora_check((const char *const *)place->paths, place->count, reason);

	for (int i = 0; i < count; i++) {
		if (!code)
			code = entry_merge(place, entries[i]->d_name, depth, reason);
		free(entries[i]);
	}
	free(entries);
	return code;
}

int further_weights_merge(const struct blend *blend, const char *merged, struct file_progress *copying,
			  struct reason *reason)
{
	struct place place = {.paths = calloc((size_t)blend->input_count + 1, sizeof(char *)), .copying = copying};
	char *ratio = NULL;
	size_t ratio_bytes;
	FILE *text = place.paths ? open_memstream(&ratio, &ratio_bytes) : NULL;
	int code = -ENOMEM;

	for (uint32_t i = 0; text && i < blend->input_count; i++) {
		if (blend->inputs[i].weight == 0 && i != blend->newest)
			continue;
		fprintf(text, "%s%.17g", place.count == 0 ? MERGE_RATIO_PREFIX : ",", blend->inputs[i].weight);
		place.paths[place.count++] = (char *)(uintptr_t)blend->inputs[i].path;
	}
	if (text && fclose(text) == 0) {
		place.paths[place.count] = (char *)(uintptr_t)merged;
		place.ratio = ratio;
		code = directory_merge(&place, 0, reason);
	}
	free(ratio);
	free(place.paths);
	return code;
}

void further_weights_omitted(const char *checkpoint, const char *merged, json_t *omitted)
{
	struct dirent **entries = NULL;
	const int count = scandir(checkpoint, &entries, model_filter, alphasort);

	for (int i = 0; i < count; i++) {
		char from[PATH_MAX], to[PATH_MAX];
		struct stat facts;

		snprintf(from, sizeof(from), "%s/%s", checkpoint, entries[i]->d_name);
		snprintf(to, sizeof(to), "%s/%s", merged, entries[i]->d_name);
		if (lstat(from, &facts) == 0 && S_ISDIR(facts.st_mode))
			further_weights_omitted(from, to, omitted);
		else if (is_weights(from) && access(to, F_OK) < 0)
			json_array_append_new(omitted, answer_text(from));
		free(entries[i]);
	}
	free(entries);
}
