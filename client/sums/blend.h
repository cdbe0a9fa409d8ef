/*
 * Writes the weighted sum of safetensors files as a new file, in bounded memory whatever their sizes.
 *
 * Floating-point tensors are added up in float64. Integer and bool tensors are copied from one of the files, the newest. So are
 * floating-point tensors that are the same, bit for bit, in the newest file and its twin (another profile at the same step): both
 * had copied them, not averaged. Running means, added up with negative weights, would make no sense.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emad.h"
#include "client/join/joined_files.h"
#include "proto/format/safetensors.h"
#include "proto/tensor/dtype.h"
#include "proto/wire/status.h"

enum { BLEND_OPEN_COUNT = 64 }; /* how many files are open at a time, unless told otherwise */

struct blend_input {
	const char *path;
	double weight; /* 0: only the file's header is read */
	const struct shard_files *shards; /* if there are any, they are joined, and `path` is the first; may be NULL */
};

struct blend {
	const struct blend_input *inputs;
	uint32_t input_count;
	uint32_t newest;       /* index of the input from which tensors are copied */
	uint32_t twin;         /* index of the other input of the same step; UINT32_MAX: there is none */
	enum dtype dtype;      /* of the floating-point tensors; DTYPE_COUNT: as in the inputs */
	bool is_merge;         /* quantized weights must be equal in all inputs; see merge_rules.h */
	bool are_shards;       /* each input adds to those tensors of the newest that it has, and may have others */
	uint32_t open_count;   /* how many inputs stay open; the others are opened for each read; 0: BLEND_OPEN_COUNT */
	const struct safetensors_metadata *metadata; /* see blend_metadata_create */
	uint32_t metadata_count;
	emad_progress *progress; /* called with the bytes that were read; may be NULL */
	void *context;
};

/*
 * Writes the sum to path, whole or not at all. All inputs but shards must have the same tensors. ret_file_bytes may be NULL.
 * STATUS_EMANIFEST (names the first difference), STATUS_ECORRUPT (a damaged input, or a value that is not finite: names tensor
 * and file), STATUS_ELIMIT (a sum that the chosen dtype cannot hold), STATUS_EARGUMENT (a dtype that cannot be added up),
 * -ECANCELED (progress said so), -ENOMEM, -errno.
 */
typedef int blend_writer(const struct blend *blend, const char *path, uint64_t *ret_file_bytes, struct reason *reason);
blend_writer blend_write;

/* STATUS_EMANIFEST with a sentence, unless `path` has a tensor that can be added to `wanted`. found: NULL if it has none. */
int blend_tensor_check(const char *path, const struct safetensors_entry *wanted, const struct safetensors_entry *found,
                       struct reason *reason);
