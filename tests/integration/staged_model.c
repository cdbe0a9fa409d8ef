#include "tests/integration/staged_model.h"

#include "tests/integration/calls.h"

struct emad_trainer *staged_model_train(struct emad_client *client, const char *name, uint32_t narrow_flags)
{
	return staged_model_resume(client, name, narrow_flags, EMAD_RESUME_AUTO);
}

struct emad_trainer *staged_model_resume(struct emad_client *client, const char *name, uint32_t narrow_flags,
					 enum emad_resume resume)
{
	static const char *const newest[] = {"ema=constant:decay=0"};
	const struct emad_trainer_options options = {
		.profiles = newest, .profile_count = 1, .resume = resume, .timeout_ms = -1};
	static const uint64_t shape[] = {WIDTH};
	const struct emad_tensor tensors[] = {
		{.name = "narrow", .dtype = EMAD_F32, .flags = narrow_flags, .dimension_count = 1, .shape = shape},
		{.name = "wide", .dtype = EMAD_F64, .dimension_count = 1, .shape = shape},
	};
	struct emad_trainer *trainer = NULL;

	OK(emad_trainer_open(client, name, tensors, 2, &options, &trainer));
	return trainer;
}

void staged_model_fill(void *stage, double value)
{
	double *wide = stage;
	float *narrow = (void *)(wide + WIDTH);

	for (int i = 0; i < WIDTH; i++) {
		wide[i] = value + i;
		narrow[i] = (float)value;
	}
}

uint64_t staged_model_holds(struct emad_client *client, struct emad_trainer *trainer, const char *name, double value)
{
	struct emad_view_info info = {.updates = 0};
	struct emad_view_tensor tensor;
	struct emad_view *view;

	OK(emad_flush(trainer, TIMEOUT_MS, NULL));
	OK(emad_view_open(client, name, NULL, 0, TIMEOUT_MS, &view));
	OK(emad_view_info(view, &info));
	OK(emad_view_find(view, "wide", &tensor));
	for (int i = 0; i < WIDTH; i++)
		ck_assert_double_eq(((const double *)tensor.data)[i], value + i);
	OK(emad_view_find(view, "narrow", &tensor));
	ck_assert_float_eq(((const float *)tensor.data)[WIDTH - 1], (float)value);
	emad_view_close(view);
	return info.updates;
}
