/*
 * Tied weights: tensors that a model has under several names, and an average once.
 */
#pragma once

#include "proto/format/safetensors.h"

/*
 * Adds an entry for each further name, behind the others and at the place of the tensor that it is. The attribute emad.tied says
 * which they are: {"lm_head.weight": "wte.weight"}. Names that the file has a tensor of its own for are passed over, and all if
 * the attribute is not like that. described: the file that has the attribute. If that is another one of the model,
 * this file may have either name. -ENOMEM: the safetensors can only be destroyed.
 */
int safetensors_tie(struct safetensors *safetensors, const struct safetensors *described);

/* Removes the entries from this index on, which safetensors_tie has added. */
void safetensors_untie(struct safetensors *safetensors, uint32_t count);

/* Whether its metadata name tied tensors. */
bool safetensors_has_tied(const struct safetensors *safetensors);
