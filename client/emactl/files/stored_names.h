/*
 * Finds the names of a file's tensors without parsing it. Both safetensors and torch.save have them as plain text near
 * the beginning.
 */
#pragma once

#include <jansson.h>

/*
 * Returns a new object whose keys are those names, among other short strings of a pickle. It is empty for other
 * formats, and for a file that cannot be read, as after its checkpoint was deleted. NULL: there is no memory.
 */
json_t *stored_names_scan(const char *path);
