/*
 * Bringing back an average that was set aside. The versions that are on disk for its scores (daemon/core/store/scored.h) come back
 * with it where another average has taken their places.
 */
#pragma once

#include "daemon/io/store/place.h"

struct file_order;

/*
 * Whether an average is not worth the place of the one that was set aside of its model: its training has ended before the first update.
 * all: "checkpoints".
 */
bool files_gives_way(const struct files_place *place, int all, const char *directory);

/* FILE_RECOGNIZE and FILE_RETURN: both return the status; the sentence is the order's. */
int files_aside_recognize(const struct files_place *place, struct file_order *order);
int files_model_return(const struct files_place *place, struct file_order *order);

/*
 * Puts the scored versions of an average that is back into their places; model: NULL for all models. The daemon calls this at its start,
 * too, because an earlier one may have died between the average and its versions. all: "checkpoints". False: all were in place.
 */
bool files_versions_return(const struct files_place *place, int all, const char *model, uint64_t wall_us);
