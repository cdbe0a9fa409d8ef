/*
 * Writing generations, and setting aside those that are in their way.
 *
 * A generation is written under another name, with every file and the directory synchronised, then renamed and the
 * directory above synchronised: under its name it is whole, or not there. The first one of another average is written in
 * "MODEL%%new", which then changes places with the model's directory.
 */
#pragma once

#include "daemon/io/store/place.h"

struct file_order;

/* FILE_CHECKPOINT, FILE_FACTS, FILE_DISCARD: return the status; the sentence is the order's. */
int files_checkpoint_write(const struct files_place *place, struct file_order *order);
int files_facts_write(const struct files_place *place, struct file_order *order);
int files_model_discard(const struct files_place *place, struct file_order *order);
