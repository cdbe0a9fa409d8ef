/*
 * The image: how one profile of one version lies in memory. It is a whole safetensors file.
 *
 *     0            8                  8 + header                                   image bytes
 *     | header size | JSON header, spaces | tensors, widest dtype first, no holes      |
 *                                         ^ a page boundary
 *
 * So export, checkpoint and download write these bytes as they are, and an update runs over long runs of one dtype. The JSON header
 * lists the tensors first and `__metadata__` last. What it says of the tensors never changes. With a new version the daemon writes
 * the metadata anew, into room that was reserved for them.
 *
 * Tensors are ordered by the width of the average's dtype (widest first), then by that dtype, then by the dtype that is pushed; then
 * averaged tensors come before copied ones, and these before frozen ones; then the order of the manifest counts. The header has the
 * same order. Daemons of other releases compare it byte by byte when they take over memory and checkpoints, so it must stay.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/schedule/profile.h"
#include "proto/tensor/manifest.h"
#include "proto/wire/runs.h"
#include "proto/wire/status.h"

enum { IMAGE_PAGE_BYTES = 4096 };

struct image_tensor {
	uint32_t tensor;  /* index in the manifest */
	enum dtype dtype; /* as stored here */
	enum schedule_entry entry;
	int32_t rule; /* index of the profile's rule for the tensor; -1: no rule names it */
	uint32_t member; /* where in `header` its entry begins; that ends where the next tensor's begins */
	uint64_t offset; /* bytes from the start of the tensors */
	uint64_t bytes;
};

struct image {
	uint32_t tensor_count;        /* without dropped ones */
	struct image_tensor *tensors; /* owned; in the file's order */
	uint32_t *index_of;           /* owned; by index in the manifest: the index in tensors; UINT32_MAX: the tensor is dropped */
	char *header;                 /* owned; the JSON header without metadata, which never changes */
	size_t header_fixed_bytes;
	uint64_t data_offset; /* where the tensors begin: 8 + JSON header, a multiple of IMAGE_PAGE_BYTES */
	uint64_t data_bytes;
	struct runs runs;     /* of the tensors */
	uint64_t image_bytes; /* data_offset + data_bytes */
};

/* A string pair of __metadata__: UTF-8 without NUL; no key twice. */
struct image_metadata {
	const char *key;
	const char *value;
	size_t value_bytes;
};

/*
 * Lays out the image of a profile. metadata_capacity: how many bytes the pairs of the metadata may take as JSON.
 * STATUS_EPROFILE: the profile drops every tensor. STATUS_ELIMIT, -ENOMEM.
 */
int image_create(const struct manifest *manifest, const struct profile *profile, size_t metadata_capacity,
                 struct image **ret_image, struct reason *reason);
void image_destroy(struct image *image);

/*
 * Writes the whole header (size, tensors, metadata, spaces) at the start of a region of image_bytes. STATUS_ELIMIT with both numbers:
 * the metadata do not fit. STATUS_EARGUMENT: they are not UTF-8, or contain a NUL. After a failure the region is as it was. Does not
 * allocate.
 */
int image_header_write(const struct image *image, uint8_t *region, const struct image_metadata *metadata,
                       size_t metadata_count, struct reason *reason);

#define IMAGE_BRANCH_KEY "emad.branch"

/* The branch (lineage.h) that a header names, or a part of it with the metadata. 0: an earlier release has written it.
 */
uint64_t image_branch(const uint8_t *header, size_t header_bytes);

/* The value of snapshot= in the schedule that a header names, or 0. The header must end with a NUL. */
uint64_t image_snapshot_interval(const char *header);

/*
 * A snapshot= file has no manifest, so the last member of its metadata is a checksum: of the header before that member, and of
 * the tensors. Returns a header with it, aligned to a page, for the caller to free; NULL: out of memory. It may be a page longer.
 */
uint8_t *image_header_with_checksum(const uint8_t *image, uint64_t image_bytes, uint64_t *ret_bytes);

/*
 * Makes an image of a file whose header lacks padding_bytes of spaces, and which was read to so many bytes after the
 * image's start. If the file has no header, the image gets none.
 */
void image_header_pad(uint8_t *image, uint64_t padding_bytes, uint64_t file_bytes);

/* Whether the bytes begin with a whole header, as that function requires. */
bool image_takes_checksum(const uint8_t *image, uint64_t image_bytes);

/* Reads that checksum. Returns how many of the header's bytes it covers, or 0 if the header does not end with one. */
uint64_t image_checksum_find(const uint8_t *header, uint64_t data_offset, uint64_t *ret_checksum);

/* Replaces the checksum that image_checksum_find has found behind so many bytes. */
void image_checksum_replace(uint8_t *header, uint64_t covered_bytes, uint64_t checksum);

/* Gives the model another name in the metadata, if they have one. False: the header has no room for it. */
bool image_header_rename(uint8_t *header, uint64_t data_offset, const char *model);

/* The size of the header of an image, with the bytes that give it. */
uint64_t image_data_offset(const uint8_t *image);

/* Finds the end of the JSON in a header, whose first data_offset bytes end with spaces. 0: there is no JSON. */
uint64_t image_header_end(const uint8_t *region, uint64_t data_offset);
