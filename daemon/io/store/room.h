/*
 * Looks at the free space before averages are written, so that a write which cannot succeed is not begun.
 */
#pragma once

#include "daemon/io/store/place.h"

struct job_room;

/*
 * Fills in the results of `room` for a write into a directory. -ENOSPC with a sentence: so many bytes do not fit, or
 * would not leave the reserve free. A file system that does not report its size refuses nothing.
 */
int files_room_check(const struct files_place *place, int directory, uint64_t bytes, struct job_room *room,
		     struct reason *reason);
