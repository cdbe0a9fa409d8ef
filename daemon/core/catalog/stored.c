/*
 * Sums up a checkpoint. See stored.h.
 */
#include "daemon/core/catalog/stored.h"

#include <string.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/store/generation_text.h"

void stored_model_write(const struct generation *generation, struct stored_model *ret_model)
{
	const struct manifest *manifest = generation->manifest;

	*ret_model = (struct stored_model){
		.step = generation->step,
		.version = generation->version,
		.updates = generation->updates,
		.published_us = generation->published_us,
		.average_id = average_id_of(generation->facts.average_id, generation->model),
		.origin = average_id_of(facts_origin(&generation->facts), generation->model),
		.owner = generation->facts.owner,
		.unnamed = generation->facts.unnamed,
		.scored = generation->facts.scored,
		.world = generation->world,
		.tensor_count = manifest->tensor_count,
		.profile_count = generation->profile_count,
	};
	for (uint32_t t = 0; t < manifest->tensor_count; t++) {
		const struct tensor *tensor = &manifest->tensors[t];

		ret_model->payload_bytes += tensor->element_count * dtype_bytes(tensor->dtype);
		ret_model->parameter_count += tensor->is_buffer ? 0 : tensor->element_count;
	}
	for (uint32_t p = 0; p < generation->profile_count; p++)
		strcpy(ret_model->profiles[p], generation->profiles[p].profile.name);
}
