/*
 * A model on disk, in short: what a list says of it. Its newest checkpoint's manifest has everything.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/model/owner.h"
#include "proto/wire/limits.h"

struct generation;

struct stored_model {
	uint64_t step, version, updates;
	uint64_t published_us; /* since 1970 */
	uint64_t average_id;   /* see average_id.h */
	uint64_t origin;       /* facts_origin */
	struct owner owner;
	bool unnamed; /* nobody chose its name */
	bool scored;  /* it is a version of another model, and there for its score (daemon/core/store/scored.h) */
	uint32_t world;
	uint32_t tensor_count;
	uint64_t parameter_count;
	uint64_t payload_bytes; /* of one snapshot */
	uint32_t profile_count;
	char profiles[PROFILE_COUNT_MAX][PROFILE_NAME_BYTES_MAX + 1];
};

/* Sums up a generation, which must have its tensors. */
void stored_model_write(const struct generation *generation, struct stored_model *ret_model);
