/*
 * The transitions of a model's life cycle. See state.h.
 */
#include "daemon/core/model/state.h"

#include <assert.h>

#include "daemon/core/model/model.h"

static bool is_allowed(enum model_state from, enum model_state to)
{
	switch (to) {
	case MODEL_ALLOCATING:
	case MODEL_INHERITING:
		return from == MODEL_ADAPTING;
	case MODEL_LOADING:
	case MODEL_ADAPTING:
		return from == MODEL_ALLOCATING;
	case MODEL_SERVING:
		return from == MODEL_ALLOCATING || from == MODEL_LOADING || from == MODEL_INHERITING || from == MODEL_IDLE ||
		       from == MODEL_EVICTING;
	case MODEL_IDLE:
		return from == MODEL_SERVING || from == MODEL_EVICTING;
	case MODEL_EVICTING:
		return from == MODEL_IDLE;
	case MODEL_DRAINING:
		return from != MODEL_DRAINING;
	}
	return false;
}

void model_set_state(struct model *model, enum model_state state)
{
	assert(is_allowed(model->state, state));
	model->state = state;
	assert((model->predecessor != NULL) == (state == MODEL_ADAPTING || state == MODEL_INHERITING));
	assert(model_has_memory(model) || !(model_is_available(model) || state == MODEL_INHERITING));
}

bool model_has_memory(const struct model *model)
{
	return model->segments.head != NULL;
}

bool model_is_available(const struct model *model)
{
	return model->state == MODEL_SERVING || model->state == MODEL_IDLE || model->state == MODEL_EVICTING;
}

bool model_has_name(const struct model *model)
{
	return model_is_available(model) || model->state == MODEL_ALLOCATING || model->state == MODEL_LOADING;
}

void model_pin(struct model *model)
{
	assert(model_has_memory(model));
	model->pin_count++;
}

void model_unpin(struct model *model)
{
	assert(model->pin_count > 0);
	model->pin_count--;
}

bool model_is_pinned(const struct model *model)
{
	return model->pin_count > 0 || model->update.applying;
}
