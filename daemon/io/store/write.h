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

enum { FILES_TEMPORARY_NAME_BYTES = 96 };

/*
 * The name of a file or a checkpoint until it is complete: ".NAME.ID.tmp" with the daemon's ID in claims (claims.h), or
 * ".NAME.tmp" if it has none. So no daemon can rename what another one is writing.
 */
void files_temporary_name(const struct files_place *place, const char *name, char ret_name[FILES_TEMPORARY_NAME_BYTES]);

/* Whether a text is what follows NAME in any daemon's temporary name. */
bool files_is_temporary_suffix(const char *suffix);

/*
 * Makes a file that is not there yet, writes it and synchronises it. On failure, STATUS_ESHUTDOWN or -errno with a
 * sentence, it may be there in part.
 */
int files_file_write(const struct files_place *place, int directory, const char *name,
                     const struct files_content *content, struct reason *reason);

/* The same for an image, whose header gets a checksum of the file (image.h). */
int files_image_write(const struct files_place *place, int directory, const char *name,
                      const struct files_content *image, struct reason *reason);
