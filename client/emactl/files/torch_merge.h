/*
 * Merges files of torch.save and directories of torch.distributed.checkpoint by running the Python package.
 */
#pragma once

#include "client/emactl/files/torch_file.h"

/* Holds the arguments of `emactl merge`. */
struct torch_merge {
	const char *const *paths;
	size_t path_count;
	const char *shape;
	const char *output; /* `output`, `dtype` and `key` may be NULL. */
	const char *dtype;
	const char *key;
	bool may_lack_weights; /* files without any tensor give a copy of the last */
	bool is_dry;           /* A dry run checks everything but the tensors' values, and writes nothing. */
};

/* Returns whether any path is a pickled file or a distributed checkpoint, so that the merge needs Python. */
bool torch_merge_is(const char *const *paths, size_t path_count);

/*
 * Runs the merge. Sets *ret_sum to its report, and *ret_answer to an object with the members "averaged" and "warnings".
 * The caller frees both. Returns 0, or an error of torch_file_run.
 */
int torch_merge_run(const struct torch_merge *request, struct file_progress *copying, struct emad_sum **ret_sum,
		    json_t **ret_answer, struct reason *reason);
