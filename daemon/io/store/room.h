/*
 * Looks at the free space before averages are written, so that a write which cannot succeed is not begun.
 */
#pragma once

#include "daemon/core/host.h"
#include "daemon/io/store/place.h"

/* Measures the file system of a path. After a failure `facts` is as it was. */
void files_room_read(const char *path, struct disk_facts *facts);

/*
 * Fills in the results of `room` for a write into a directory. -ENOSPC with a sentence: so many bytes do not fit, or
 * would not leave the reserve free. A file system that does not report its size refuses nothing.
 */
int files_room_check(const struct files_place *place, int directory, uint64_t bytes, struct job_room *room,
		     struct reason *reason);

/*
 * Whether a write that uses the reserve must be abandoned, because another program is filling the disk. That may be
 * the script, for whose checkpoint the reserve is meant.
 */
bool files_room_yields(const struct files_place *place, int fd, struct reason *reason);
