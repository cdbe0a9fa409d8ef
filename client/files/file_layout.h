/*
 * The layout of a file that is made from an image, with floating-point tensors of another dtype or with only some of the tensors.
 * It is known before any element has been converted. Pure.
 *
 * The tensors have the order of image.h for their new dtypes: widest first, then by dtype, then as in the image. The metadata are
 * kept. If the dtype is another one, "emad.dtype" names it.
 */
#pragma once

#include <stdint.h>

#include "proto/format/safetensors.h"
#include "proto/tensor/dtype.h"
#include "proto/wire/runs.h"
#include "proto/wire/status.h"

struct file_layout_tensor {
	uint32_t index;   /* of the tensor in the image's entries */
	enum dtype dtype; /* in the new file */
	uint64_t element_count;
	uint64_t bytes;
};

struct file_layout {
	uint32_t tensor_count;
	struct file_layout_tensor *tensors; /* owned; in the new file they lie in this order without gaps, from header_bytes on */
	uint8_t *header;               /* owned; everything before the tensors: size, JSON, spaces */
	uint64_t header_bytes;         /* a multiple of IMAGE_PAGE_BYTES */
	uint64_t file_bytes;
};

/*
 * dtype: floating-point, or RUNS_AS_KEPT. chosen: for each entry of the image, whether the file has it; NULL: all.
 * STATUS_ELIMIT (the header gets too large, or the bytes cannot be addressed), -ENOMEM.
 */
int file_layout_create(const struct safetensors *image, enum dtype dtype, const bool *chosen, struct file_layout **ret_layout,
                       struct reason *reason);
/* As file_layout_create, for a file with all tensors under the model's own names. metadata: NULL for the image's. */
int file_layout_create_own(const struct safetensors *image, enum dtype dtype, const struct safetensors_metadata *metadata,
                           uint32_t metadata_count, struct file_layout **ret_layout, struct reason *reason);

void file_layout_destroy(struct file_layout *layout);
