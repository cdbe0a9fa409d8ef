/*
 * A ring of the latest snapshots' norms. See norms.h.
 */
#include "daemon/core/model/update/norms.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>

#include "daemon/core/average/apply.h"

enum { SNAPSHOT_COUNT_MAX = 1024, VALUE_COUNT_MAX = 1 << 20 };

int norms_init(struct norms *norms, uint32_t tensor_count)
{
	const uint32_t fitting = 1 + VALUE_COUNT_MAX / (tensor_count + 1);
	const uint32_t capacity = fitting < SNAPSHOT_COUNT_MAX ? fitting : SNAPSHOT_COUNT_MAX;

	/* Memory that is not cleared costs nothing in a run that is only read. */
	*norms = (struct norms){
		.tensor_count = tensor_count,
		.capacity = capacity,
		.steps = malloc(capacity * sizeof *norms->steps),
		.values = malloc((size_t)capacity * tensor_count * sizeof *norms->values),
	};
	return norms->steps && norms->values ? 0 : -ENOMEM;
}

void norms_finish(struct norms *norms)
{
	free(norms->steps);
	free(norms->values);
	*norms = (struct norms){0};
}

void norms_clear(struct norms *norms)
{
	norms->count = 0;
}

void norms_add(struct norms *norms, uint64_t step, const struct tensor_result *results)
{
	const uint64_t index = norms->count++ % norms->capacity;
	float *values = norms->values + index * norms->tensor_count;

	norms->steps[index] = step;
	for (uint32_t t = 0; t < norms->tensor_count; t++) {
		const bool is_averaged = results[t].drift_squares[0] > 0 && results[t].value_squares != SQUARES_UNKNOWN;

		values[t] = is_averaged ? (float)sqrt(results[t].value_squares) : NAN;
	}
}

const float *norms_find(const struct norms *norms, uint64_t step)
{
	for (uint64_t back = 1; back <= norms->count && back <= norms->capacity; back++) {
		const uint64_t index = (norms->count - back) % norms->capacity;

		if (norms->steps[index] == step)
			return norms->values + index * norms->tensor_count;
	}
	return NULL;
}
