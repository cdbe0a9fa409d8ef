/*
 * Writing one file.
 *
 * Large files go from the shared memory to the disk past the page cache where the file system can do that (O_DIRECT):
 * nothing is copied, the page cache is left to the data of trainings, and an fsync finds nothing to be written. On other file systems
 * the bytes are sent to the disk as soon as they are written, for the same reasons. The checksum is taken of each chunk just before it
 * is written, when it has to be fetched from memory anyhow.
 */
#pragma once

#include "daemon/io/store/place.h"

/* What goes into a file. */
struct files_content {
	const char *name; /* in sentences */
	const uint8_t *bytes;
	uint64_t byte_count;
	uint64_t *ret_checksum; /* NULL: nobody wants to know */
};

/*
 * Makes a file that is not there yet, writes it and synchronises it. On failure, STATUS_ESHUTDOWN or -errno with a
 * sentence, it may be there in part.
 */
int files_file_write(const struct files_place *place, int directory, const char *name,
                     const struct files_content *content, struct reason *reason);
