/*
 * Finding generations and reading them.
 *
 * A generation is only set aside if it was read and is wrong. If it cannot be read (EIO, EACCES, EMFILE, no memory), it may be as good as
 * ever: it stays, and the daemon tries the one before.
 */
#pragma once

#include "daemon/io/store/place.h"

struct file_order;

/* FILE_MODELS, FILE_SEEK, FILE_FILL, FILE_BAD: return the status; the sentence is the order's. */
int files_models_list(const struct files_place *place, struct file_order *order);
int files_generation_seek(const struct files_place *place, struct file_order *order);
int files_generation_fill(const struct files_place *place, struct file_order *order);
int files_generation_bad(const struct files_place *place, struct file_order *order);
