#include "tests/integration/small_model.h"

#include "tests/integration/calls.h"

const uint64_t weight_shape[] = {3, 40000}, bias_shape[] = {BIAS_COUNT};

const struct emad_tensor tensors[TENSOR_COUNT] = {
	{.name = "_orig_mod.net.weight", .dtype = EMAD_F32, .dimension_count = 2, .shape = weight_shape},
	{.name = "net.bias", .dtype = EMAD_F32, .dimension_count = 1, .shape = bias_shape},
	{.name = "net.counter", .dtype = EMAD_I64, .flags = EMAD_TENSOR_BUFFER},
	{.name = "net.scale", .dtype = EMAD_F32},
};

static const char *const halves[] = {"ema=constant:decay=0.5", "slow=constant:decay=0.75"};
const struct emad_trainer_options halves_options = {
	.profiles = halves,
	.profile_count = 2,
	.timeout_ms = -1,
};

void model_fill(struct model *model, float value)
{
	for (int i = 0; i < WEIGHT_COUNT; i++)
		model->weight[i] = value + (float)(i % 1000);
	for (int i = 0; i < BIAS_COUNT; i++)
		model->bias[i] = value;
	model->scale = value;
	model->counter = (int64_t)value;
	model->data[0] = model->weight;
	model->data[1] = model->bias;
	model->data[2] = &model->counter;
	model->data[3] = &model->scale;
}

struct emad_trainer *trainer_of(const char *name, const struct emad_trainer_options *options)
{
	struct emad_trainer *trainer = NULL;

	OK(emad_trainer_open(client, name, tensors, TENSOR_COUNT, options, &trainer));
	return trainer;
}

void push_value(struct emad_trainer *trainer, uint64_t step, float value, enum emad_outcome expected)
{
	static struct model model;
	struct emad_push_result result;

	model_fill(&model, value);
	OK(emad_push(trainer, step, model.data, EMAD_PUSH_WAIT, TIMEOUT_MS, &result));
	ck_assert_int_eq(result.outcome, expected);
	ck_assert_uint_eq(result.step, step);
}

void view_holds(struct emad_view *view, float value, int64_t counter)
{
	struct emad_view_tensor tensor;

	OK(emad_view_find(view, "net.weight", &tensor));
	ck_assert_uint_eq(tensor.bytes, WEIGHT_COUNT * sizeof(float));
	ck_assert_uint_eq(tensor.dimension_count, 2);
	ck_assert_uint_eq(tensor.shape[1], 40000);
	for (int i = 0; i < WEIGHT_COUNT; i++)
		ck_assert_float_eq_tol(((const float *)tensor.data)[i], value + (float)(i % 1000), 1e-3f);
	OK(emad_view_find(view, "net.bias", &tensor));
	ck_assert_float_eq_tol(((const float *)tensor.data)[BIAS_COUNT - 1], value, 1e-5f);
	OK(emad_view_find(view, "net.scale", &tensor));
	ck_assert_uint_eq(tensor.dimension_count, 0);
	ck_assert_float_eq_tol(*(const float *)tensor.data, value, 1e-5f);
	OK(emad_view_find(view, "net.counter", &tensor));
	ck_assert_int_eq(tensor.dtype, EMAD_I64);
	ck_assert(*(const int64_t *)tensor.data == counter);
	OK(emad_view_check(view));
}
