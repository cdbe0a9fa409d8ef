/*
 * The format that an output's name promises. A file that torch.load is to open is first written as safetensors, under a
 * temporary name, and the Python package converts it.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/wire/status.h"

bool output_name_is_torch(const char *path);

/* STATUS_EARGUMENT if the name is that of a format that emad does not write, such as ONNX. */
int output_name_check(const char *path, struct reason *reason);
