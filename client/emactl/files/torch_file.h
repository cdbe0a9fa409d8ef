/*
 * Lets commands write the format of torch.save, which needs the Python package.
 *
 * A command that writes safetensors supports an output such as "best.pt" with three calls. It calls torch_file_check
 * before its work, writes to the path from torch_file_staged, and then calls torch_file_finish to convert that file.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/file_progress.h"
#include "proto/wire/status.h"

#include <limits.h>

struct torch_file_staged {
	char path[PATH_MAX + 32];
};

/*
 * Checks that emad writes the format that `path` names, and that PyTorch is installed if it is needed. `path` may be
 * NULL. Returns 0, or prints an error and returns an exit status.
 */
int torch_file_check(const struct emactl *emactl, const char *path);

/* Returns where to write the safetensors file: a temporary path if `path` names a PyTorch file, or else `path`. */
struct torch_file_staged torch_file_staged(const char *path);

/*
 * If `path` names a PyTorch file, converts the temporary file to it, and stores the size in *file_bytes unless that is
 * NULL. The temporary file is removed even on failure. Returns 0, or prints an error and returns an exit status.
 */
int torch_file_finish(const struct emactl *emactl, const char *path, uint64_t *file_bytes);

/*
 * Runs a module of the Python package with the arguments `words` (see foreign_file_start), and shows its progress.
 * Returns 0 and sets *ret_answer, which the caller frees. Otherwise it returns the module's own error, -ECANCELED after
 * an interrupt, or -EOPNOTSUPP if a Python package is missing.
 */
int torch_file_run(const char *const *words, size_t word_count, struct file_progress *copying, json_t **ret_answer,
		   struct reason *reason);
