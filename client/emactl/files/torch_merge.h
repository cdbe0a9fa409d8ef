/*
 * Has the Python package merge files of torch.save and directories of torch.distributed.checkpoint.
 */
#pragma once

#include "client/emactl/files/torch_file.h"

/* The command line of a merge. */
struct torch_merge {
	const char *const *paths;
	size_t path_count;
	const char *shape;
	const char *output; /* may be NULL, like the next two members */
	const char *dtype;
	const char *key;
	bool is_dry; /* check everything but the tensors' values, and write nothing */
};

/* Whether any of the paths is such a checkpoint. */
bool torch_merge_is(const char *const *paths, size_t path_count);

/* Gives the report, and an object with "averaged" and "warnings". The caller frees both. Codes of torch_file_run. */
int torch_merge_run(const struct torch_merge *request, struct file_progress *copying, struct emad_sum **ret_sum,
		    json_t **ret_answer, struct reason *reason);
