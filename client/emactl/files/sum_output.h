/*
 * Where a command puts its weights. It writes a safetensors file, which may then become a file of torch.save, or a copy
 * of the base of --like. All functions return 0, or print an error and return an exit status.
 */
#pragma once

#include "client/emactl/files/like_option.h"
#include "client/emactl/files/torch_file.h"

struct sum_output {
	const char *path;            /* NULL: nothing is written */
	struct weights_folder *like; /* owned; NULL without --like */
	struct scratch scratch;
	struct scratch_path staged; /* the safetensors file to write */
};

/* The values of a command's options, or NULL. */
struct sum_output_options {
	const char *path, *like, *dtype;
};

/* Checks that the result can be made. sum_output_close must follow. */
int sum_output_open(const struct emactl *emactl, struct sum_output_options options, struct sum_output *ret_output);

/* Turns the staged file into the result, and stores the size of that. */
int sum_output_finish(const struct emactl *emactl, const struct sum_output *output, uint64_t *file_bytes);

void sum_output_close(struct sum_output *output);
