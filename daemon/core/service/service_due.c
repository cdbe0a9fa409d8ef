/*
 * Finds out when a model is to be looked at although nothing happens to it. See service_state.h.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

#include "daemon/core/store/checkpoint.h"

void service_due_note(struct service *service, struct model *model)
{
	const uint64_t others[] = { model->update.room_due_ms, model->growth.spare_due_ms, model->eviction.due_ms };
	uint64_t due_ms = checkpoint_due_ms(service, model);

	for (size_t i = 0; i < sizeof others / sizeof others[0]; i++)
		if (others[i] != 0 && others[i] < due_ms)
			due_ms = others[i];
	due_set(service, model, due_ms);
}
