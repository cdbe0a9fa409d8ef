/*
 * Files that are not one safetensors file: pickles, folders, models in several files. The Python package finds the average
 * in them without running what they hold, and writes it into a pipe as one safetensors file.
 *
 *     foreign_file_is        whether a path is one
 *     foreign_file_begin     the pipe, for input_file_begin_pipe
 *     foreign_file_end       when the pipe ended, early or not: what the package had to say
 *     foreign_file_close     right at any time after foreign_file_begin, once the pipe is closed
 */
#pragma once

#include <stdbool.h>
#include <stdio.h>
#include <sys/types.h>

/* What to do if python3 lacks emad's package, or one that it needs. */
#define FOREIGN_FILE_INSTALL \
	"activate the environment that has them, or run \"pip install 'client/python[migrate]'\" in emad's " \
	"source directory"

struct foreign_file {
	pid_t reader;       /* 0: none runs */
	FILE *said;         /* owned; what the reader writes to standard error */
	char sentence[1536]; /* what went wrong, or a remark */
};

bool foreign_file_is(const char *path);

/* Whether a file is a pickle or a zip archive, as those of torch.save are. */
bool foreign_file_is_pickled(const char *path);

/* Whether a file is one of several of a model, as "model-00001-of-00002.safetensors". */
bool foreign_file_is_part(const char *path);

/*
 * Starts the reader. key: the part of a checkpoint to take; prefix: takes only the tensors whose names begin so, and removes it
 * from the names; either may be NULL. -errno: python3 cannot be started, and file->sentence says why.
 */
int foreign_file_begin(struct foreign_file *file, const char *path, const char *key, const char *prefix, int *ret_fd);

/* As foreign_file_begin, for main() of any module of the package. words: the module's name, then its arguments. */
int foreign_file_start(struct foreign_file *file, const char *const *words, size_t word_count, int *ret_fd);

/*
 * Waits for the reader. 0: all was written, and sentence is a remark or empty. Else a code, and sentence says why:
 * EMAD_ECORRUPT, or -EOPNOTSUPP when the package is not there.
 */
int foreign_file_end(struct foreign_file *file);
void foreign_file_close(struct foreign_file *file);
