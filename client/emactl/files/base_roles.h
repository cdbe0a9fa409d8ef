/*
 * Decides what an export does with each file of a --like directory. Whatever is not known to be the training's state or
 * the model's own weights once more is copied, because the model may need it: a frozen autoencoder, a speech tokenizer.
 */
#pragma once

#include "client/emactl/files/kept_files.h"

/* The role_of of a kept_sorter, whose context is the struct weights_folder. */
enum kept_role base_role_of(const void *context, const struct kept_place *place);
