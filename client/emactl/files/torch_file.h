/*
 * Lets commands write the format of torch.save, which needs the Python package.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/file_progress.h"
#include "proto/wire/status.h"

/*
 * Checks that emad writes the format that `path` names, and that PyTorch is installed if it is needed. `path` may be
 * NULL. Returns 0, or prints an error and returns an exit status.
 */
int torch_file_check(const struct emactl *emactl, const char *path);

/*
 * Runs a module of the Python package with the arguments `words` (see foreign_file_start), and shows its progress.
 * Returns 0 and sets *ret_answer, which the caller frees. Otherwise it returns the module's own error, -ECANCELED after
 * an interrupt, or -EOPNOTSUPP if a Python package is missing.
 */
int torch_file_run(const char *const *words, size_t word_count, struct file_progress *copying, json_t **ret_answer,
		   struct reason *reason);
