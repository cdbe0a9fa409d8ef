/*
 * Files of torch.save, which only the Python package can merge or write.
 *
 * A command that writes a safetensors file gains names such as "best.pt" with three calls:
 *
 *     torch_file_check     before the work: PyTorch is there, if the name needs it
 *     torch_file_staged    the path to write the safetensors file to
 *     torch_file_finish    after that file was written: converts it, if the name needs that
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/file_progress.h"
#include "proto/wire/status.h"

#include <limits.h>

struct torch_file_staged {
	char path[PATH_MAX + 32];
};

/* Returns 0, or an exit status with the error printed. path may be NULL. */
int torch_file_check(const struct emactl *emactl, const char *path);

/* Returns the path itself, or a temporary one beside it if it ends as files of torch.save do. */
struct torch_file_staged torch_file_staged(const char *path);

/*
 * Returns 0, or an exit status with the error printed. The temporary file is removed in both cases. *file_bytes becomes
 * the size of a converted file; file_bytes may be NULL.
 */
int torch_file_finish(const struct emactl *emactl, const char *path, uint64_t *file_bytes);

/*
 * Runs a module of the package, and shows its progress. words: as for foreign_file_start. Returns 0 and its answer, or
 * a code with a sentence: the module's own, -ECANCELED after an interrupt, -EOPNOTSUPP if a package is missing.
 */
int torch_file_run(const char *const *words, size_t word_count, struct file_progress *copying, json_t **ret_answer,
		   struct reason *reason);
