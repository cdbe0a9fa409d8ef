/*
 * Zstandard frames: one for each tensor of a difference, written and read a piece at a time.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/wire/status.h"

/* Takes packed bytes; 0, or a code that ends the packing. */
typedef int packing_take(void *context, const void *bytes, size_t byte_count, struct reason *reason);

struct packer;

/* NULL: there is no memory. */
struct packer *packer_create(packing_take *take, void *context);
void packer_destroy(struct packer *packer);

/* Begins a frame of byte_count bytes, which packer_add then gets. */
void packer_begin(struct packer *packer, uint64_t byte_count);
int packer_add(struct packer *packer, const void *bytes, size_t byte_count, bool is_last, struct reason *reason);

/* Gives the next packed bytes: 0 with their number, which is 0 at the end; or a code. */
typedef int packing_give(void *context, void *bytes, size_t capacity, size_t *ret_byte_count, struct reason *reason);

struct unpacker;

struct unpacker *unpacker_create(packing_give *give, void *context);
void unpacker_destroy(struct unpacker *unpacker);

/* Reads exactly byte_count bytes. STATUS_ECORRUPT: there are fewer, or they are damaged. */
int unpacker_read(struct unpacker *unpacker, void *bytes, size_t byte_count, struct reason *reason);
