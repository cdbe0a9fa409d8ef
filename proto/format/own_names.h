/*
 * A model's own names for its tensors. The daemon drops each part "module" as a wrapper's, so a model with layers of
 * that name stores the attribute emad.names, which maps beginnings of stored names to its own: {"0.": "0.module."}.
 * If that gets too long, a star stands for each of the first indices of a name.
 */
#pragma once

#include <jansson.h>

#include "proto/format/safetensors.h"

struct own_name {
	char text[2 * TENSOR_NAME_BYTES_MAX + 1];
};

/* Returns a new reference to the attribute of an image or a file, or NULL if it has none. */
json_t *own_names_read(const struct safetensors *contents);

/*
 * Makes the attribute for the valid names of a state_dict. A "module" counts as a wrapper's if all names begin with it.
 * *ret_names is NULL if the stored names are the model's own. -ENOMEM.
 */
int own_names_create(const char *const *given, size_t count, json_t **ret_names);

/* A name that is the model's own already stays as it is. */
struct own_name own_name_of(const json_t *names, const char *stored);

/* As safetensors_find, but a stored name and the model's own name find each other. */
const struct safetensors_entry *own_names_find(const struct safetensors *contents, const json_t *names,
					       const char *name);
