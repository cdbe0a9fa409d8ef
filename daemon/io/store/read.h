/*
 * Reading one file, for the files_*.c beside this one. STATUS_ECORRUPT: the file is missing, cut off, or no regular
 * file. -errno: it cannot be read, and may be as good as ever.
 */
#pragma once

#include <stddef.h>

#include "daemon/io/store/place.h"
#include "proto/wire/limits.h"

struct store_file;

extern const char FILES_MANIFEST[];

int files_file_open(const struct files_place *place, int directory, const char *name, uint64_t *ret_bytes, int *ret_fd,
		    struct reason *reason);

int files_bytes_read(const struct files_place *place, int fd, const char *name, uint8_t *target, uint64_t byte_count,
		     struct reason *reason);

/* Reads a profile's file and verifies its checksum. file->bytes NULL: what was read is not kept. */
int files_average_read(const struct files_place *place, int fd, const char *name, const struct store_file *file,
		       struct reason *reason);

/* The manifest of the generation in a directory, its checksum looked at; *ret_text is freed with free(). */
int files_manifest_read(const struct files_place *place, int directory, char **ret_text, size_t *ret_bytes,
			struct reason *reason);

/* The JSON header of a safetensors file, with a NUL after it. *ret_header is freed with free(). */
int files_header_read(const struct files_place *place, int directory, const char *name, char **ret_header,
		      size_t *ret_bytes, struct reason *reason);

/* The profile that a file's header names. */
int files_profile_read(const struct files_place *place, int directory, const char *name,
		       char ret_profile[PROFILE_NAME_BYTES_MAX + 1], struct reason *reason);

/* False where there is no such regular file. */
bool files_file_stat(const struct files_place *place, int directory, const char *name, struct stat *ret_facts);

/* When a file was written, in microseconds since 1970. */
static inline uint64_t files_written_us(const struct stat *facts)
{
	return (uint64_t)facts->st_mtim.tv_sec * 1000000 + (uint64_t)facts->st_mtim.tv_nsec / 1000;
}

/* The size of a file, and when it was written, in microseconds since 1970; false where it is none. */
bool files_file_look(const struct files_place *place, int directory, const char *name, uint64_t *ret_bytes,
		     uint64_t *ret_wall_us);
