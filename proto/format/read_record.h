/*
 * The file ".reads" in a model's directory: checksums of the versions that a daemon has served or was seeded with.
 * daemon/core/model/reads.h says what they prove.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#define READ_RECORD_NAME ".reads"

enum {
	READ_COUNT_MAX = 512,
	READ_SUM_COUNT = 3, /* the values as float32, and rounded to float16 and to bfloat16 */
};

enum read_origin {
	READ_COMPUTED, /* by this daemon */
	READ_SEEDED,
	READ_DOUBTED, /* a seed that may not follow this daemon's earlier steps */
};

struct read_version {
	uint64_t step;
	uint32_t weights;              /* the snapshot's short sum (seen.h); 0: not known */
	uint32_t sums[READ_SUM_COUNT]; /* of a sample of the values */
	/* Of the first values of the tensors that reads_is_witness names. Ranks of any sharding can compute these. */
	uint32_t first_sums[READ_SUM_COUNT];
	uint32_t origin; /* enum read_origin */
};

/* These bytes are stored as they are, up to `count`. */
struct read_record {
	uint64_t run_id; /* under which the record was stored */
	uint64_t count;
	struct read_version versions[READ_COUNT_MAX];
};

static inline size_t read_record_bytes(const struct read_record *record)
{
	return offsetof(struct read_record, versions) + record->count * sizeof(*record->versions);
}
