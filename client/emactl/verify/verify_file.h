/*
 * Verifies one safetensors file, by itself or as a part of a checkpoint.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emactl/terminal/progress.h"
#include "client/files/input_file.h"
#include "proto/tensor/nonfinite.h"

struct verification {
	struct input_file source;
	struct safetensors *contents; /* owned; NULL when the structure is damaged */
	struct nonfinite *scans; /* owned; one for each tensor of contents; NULL before the scan */
	struct nonfinite total;
	uint32_t damaged_count; /* tensors that hold NaN */
};

/*
 * Opens the file, checks its structure and reads all of it. STATUS_ECORRUPT, -errno, -ENOMEM, each with a sentence that begins
 * with the path. Call verification_finish on failure, too. The members then have what was found out before.
 */
int verification_run(struct verification *file, const char *path, struct progress *progress, struct reason *reason);

/* Computes the checksum of the open file. STATUS_ECORRUPT: the file has become shorter; -errno, -ENOMEM. */
int verification_checksum(struct verification *file, uint64_t *ret_checksum, struct reason *reason);

void verification_finish(struct verification *file);
