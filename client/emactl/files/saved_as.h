/*
 * The attribute "emad.saved_as": how the tensors in a model's folder are made from those in memory. transformers renames, fuses,
 * stacks and transposes tensors when it loads them, so the trainer records the way back (client/python/emad/_models/saved_as.py).
 *
 *     {PREFIX: {KEY: RECIPE, ...}, ...}
 *
 * PREFIX is the path of a model inside the averaged module, and stands before all names of the average. A tensor of the folder is
 * looked up by its name; then by its name with '#' for each part that is a number; then by the beginnings of that which end in a
 * dot, longest first, whose RECIPE replaces that beginning. Without a KEY the tensor has the same name in the average.
 *
 *     "layers.#0.weight"                             a tensor of the average; #0 is the first number in the folder's name
 *     ["view", RECIPE, OFFSET, STEP, SHAPE, STRIDES] as torch.as_strided, at OFFSET + STEP * the last number in the name
 *     ["cat", RECIPE, COUNT, RECIPE, COUNT, ...]     COUNT elements of each in turn, until all are used up
 *     null                                           computed in a way that cannot be written here
 */
#pragma once

#include "client/emactl/files/image_reader.h"
#include "client/emactl/requests/fields.h"
#include "proto/format/safetensors.h"

enum recipe_kind { RECIPE_TENSOR, RECIPE_VIEW, RECIPE_CAT };

/* A sequence of elements, all of which lie inside the average's tensors. */
struct recipe {
	enum recipe_kind kind;
	enum dtype dtype;
	uint64_t element_count;
	uint64_t run;                           /* elements that the RECIPE_CAT above takes at a time */
	const struct safetensors_entry *tensor; /* RECIPE_TENSOR; borrowed from the average */
	uint32_t input_count;
	struct recipe *inputs; /* owned; one for RECIPE_VIEW */
	uint32_t dimension_count;
	uint64_t offset, extents[DIMENSION_COUNT_MAX], strides[DIMENSION_COUNT_MAX]; /* the extents are a RECIPE_TENSOR's, too */
};

/* Returns the attribute of an average, or NULL if it has none. The caller calls json_decref. */
json_t *saved_as_read(const struct safetensors *average);

/*
 * Makes the recipe of the folder's tensor `name` from the rules under a prefix. -ENOENT: no rule is for this name, or the average
 * lacks a tensor that the rule needs. -ENOTSUP: the rule is null or malformed. -ENOMEM.
 */
int saved_as_find(const json_t *saved_as, const char *prefix, const char *name, const struct safetensors *average,
                  struct recipe *ret_recipe);

/* The recipe for a tensor as it is. */
struct recipe recipe_of_tensor(const struct safetensors_entry *tensor);

void recipe_finish(struct recipe *recipe);

/* Sets is_used, which has a flag for each entry of the average, for the tensors that a recipe reads. */
void recipe_mark(const struct recipe *recipe, const struct safetensors *average, bool *is_used);

/* Reads `count` elements from `first` on, converted to a dtype. Returns how many were too large for it. A failure stays in `image`. */
uint64_t recipe_read(const struct recipe *recipe, struct image_reader *image, uint64_t first, uint64_t count, enum dtype dtype,
                     void *elements);
