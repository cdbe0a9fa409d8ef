/*
 * The format that an output's name promises. A file that torch.load is to open is first written as safetensors, under a
 * staging name, and the Python package converts it.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/wire/status.h"

bool output_name_is_torch(const char *path);

/* STATUS_EARGUMENT if the name is that of a format that emad does not write, such as ONNX. */
int output_name_check(const char *path, struct reason *reason);

/* What is appended to an output's name to stage it. Keep this in sync with staged_for() in _files/torch_files.py. */
struct output_staging {
	char suffix[32];
};
struct output_staging output_name_staging(void);
