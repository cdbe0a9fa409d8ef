/*
 * One segment of shared memory, for memory.c: made as a memfd or as a file of a directory, or taken over from an earlier
 * daemon. The only file that calls memfd_create.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "daemon/io/memory/memory_pages.h"

enum { MEMORY_NAME_BYTES = 5 + 16 + 1 };

/* "emad-" and 16 hexadecimal digits: how a segment is called wherever it is kept. */
void memory_segment_name(uint64_t segment, char name[MEMORY_NAME_BYTES]);

/* The identity behind a name; false where it is not the name of a segment. */
bool memory_segment_identity(const char *name, uint64_t *ret_segment);

/*
 * Makes the segment whose bytes, hole and identity are given: allocated to the last byte but for the hole, 0600, and
 * mapped. directory: where its file goes; -1: a memfd, whose size is sealed. -errno: nothing is left of it. *ret_hint: what
 * to do about the error, to be written behind its text.
 */
int memory_segment_make(struct allocator *allocator, struct memory *memory, const char *label, int directory,
			const char **ret_hint);

/* Allocates a segment's hole. -errno: the hole is as it was. */
int memory_segment_fill(struct allocator *allocator, const struct memory *memory);

/* Gives back what is allocated in a segment's hole. */
void memory_segment_hollow(const struct memory *memory);

/*
 * Takes over a descriptor, also on failure. ret_memory: its hole has a size and no place. STATUS_ECORRUPT: the segment cannot be used;
 * -errno: this process cannot use it now (memory_segment_shortage). Both write a sentence that goes on behind the segment's name.
 * is_sealed: whether its size must be sealed.
 */
int memory_segment_take(int fd, uint64_t segment, bool is_sealed, struct memory *ret_memory, struct reason *reason);

/* Whether an error says that this process lacks memory or files, and nothing of the segment. */
bool memory_segment_shortage(int code);

/* Adds to the reason how many files so many segments need, how many there are, and the way out. Returns -EMFILE. */
int memory_segment_files_short(uint64_t segment_count, struct reason *reason);

/* Unmaps and closes. */
void memory_segment_close(struct memory *memory);
