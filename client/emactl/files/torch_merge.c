/*
 * Runs a merge in Python, and builds its report. See torch_merge.h.
 *
 * Python returns the steps of the checkpoints. Both sides pass them to emad_merge_plan, so the report has the order and
 * the weights that Python has used.
 */
#include "client/emactl/files/torch_merge.h"

#include "client/emactl/files/foreign_file.h"
#include "proto/util/name.h"

#include <dirent.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

static bool is_distributed(const char *path)
{
	DIR *directory = opendir(path);
	const struct dirent *entry;
	bool is_found = false;

	if (!directory)
		return false;
	while (!is_found && (entry = readdir(directory)))
		is_found = name_ends(entry->d_name, ".distcp");
	closedir(directory);
	return is_found;
}

bool torch_merge_is(const char *const *paths, size_t path_count)
{
	for (size_t i = 0; i < path_count; i++) {
		if (foreign_file_is_pickled(paths[i]) || is_distributed(paths[i]))
			return true;
	}
	return false;
}

/*
 * Puts the files' own steps into the report. If steps restart in each epoch, the plan was made from the files'
 * positions in the order instead.
 */
static void steps_restore(struct emad_sum *sum, const json_t *shown)
{
	struct emad_sum_part *parts = (struct emad_sum_part *)(uintptr_t)sum->parts;

	for (size_t i = 0; i < sum->part_count && i < json_array_size(shown); i++)
		sum->step = parts[i].step = (uint64_t)json_integer_value(json_array_get(shown, i));
}

static int sum_of(const struct torch_merge *request, const json_t *answer, struct emad_sum **ret_sum)
{
	const json_t *found = json_object_get(answer, "steps");
	uint64_t *steps = calloc(request->path_count, sizeof(*steps));
	int code;

	if (!steps)
		return -ENOMEM;
	for (size_t i = 0; i < request->path_count; i++)
		steps[i] = (uint64_t)json_integer_value(json_array_get(found, i));
	code = emad_merge_plan(request->paths, json_is_array(found) ? steps : NULL, request->path_count, request->shape,
			       ret_sum);
	if (!code) {
		steps_restore(*ret_sum, json_object_get(answer, "shown_steps"));
		(*ret_sum)->file_bytes = (uint64_t)json_integer_value(json_object_get(answer, "file_bytes"));
	}
	free(steps);
	return code;
}

int torch_merge_run(const struct torch_merge *request, struct file_progress *copying, struct emad_sum **ret_sum,
		    json_t **ret_answer, struct reason *reason)
{
	const char *mode = request->may_lack_weights ? "write-or-copy" : "write";
	const char *const options[] = {"emad._emactl",
				       "merge",
				       request->is_dry ? "dry" : mode,
				       request->output ? request->output : "",
				       request->shape,
				       request->dtype ? request->dtype : "",
				       request->key ? request->key : ""};
	const size_t option_count = sizeof(options) / sizeof(options[0]);
	const char **words = calloc(option_count + request->path_count, sizeof(*words));
	json_t *answer = NULL;
	int code;

	if (!words)
		return reason_set(reason, -ENOMEM, "not enough memory to start Python");
	memcpy(words, options, sizeof(options));
	memcpy(words + option_count, request->paths, request->path_count * sizeof(*words));
	code = torch_file_run(words, option_count + request->path_count, copying, &answer, reason);
	free(words);
	if (code == -EOPNOTSUPP)
		return reason_set(reason, code,
				  "merging PyTorch's checkpoints needs emad's Python package and NumPy, which python3 "
				  "does not find: " FOREIGN_FILE_INSTALL);
	if (code)
		return code;
	code = sum_of(request, answer, ret_sum);
	if (code) {
		json_decref(answer);
		return reason_set(reason, code, "cannot print the merge's report: %s", status_text(code));
	}
	*ret_answer = answer;
	return 0;
}
