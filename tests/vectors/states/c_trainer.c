/*
 * c_trainer URL CHECKPOINT: trains four steps, scores the EMA, and writes the record and the values to CHECKPOINT. If
 * that file exists, it resumes from there. The weights of a step are 1300 + step.
 */
#include "client/emad.h"

#include <err.h>
#include <stdio.h>

enum { COUNT = 4 };

static void check(int code)
{
	if (code)
		errx(1, "%s", emad_error());
}

int main(int argc, char **argv)
{
	struct {
		struct emad_ema_record record;
		float values[COUNT];
	} state = {0};
	float values[COUNT] = {1300, 1300, 1300, 1300};
	void *weights[] = {values}, *saved[] = {state.values};
	const struct emad_tensor tensor = {
		.name = "w", .dtype = EMAD_F32, .dimension_count = 1, .shape = (uint64_t[]){COUNT}};
	struct emad_ema_options options = {.schedule = "constant:decay=0.5", .record = &state.record, .saved = saved};
	struct emad_ema *ema;
	FILE *file;

	if (argc != 3)
		errx(2, "usage: c_trainer URL CHECKPOINT");
	file = fopen(argv[2], "rb");
	if (file && (fread(&state, sizeof(state), 1, file) != 1 || fclose(file) != 0))
		errx(1, "cannot read %s", argv[2]);
	options.url = argv[1];
	check(emad_ema_open("c-trainer", &tensor, 1, weights, &options, &ema));
	for (uint64_t step = state.record.step + 1; step <= state.record.step + 4; step++) {
		for (int i = 0; i < COUNT; i++)
			values[i] = (float)(1300 + step);
		check(emad_ema_update(ema, weights, 0));
	}
	check(emad_ema_save(ema, saved, &state.record));
	check(emad_ema_score(ema, "accuracy", 1 / (double)state.record.step, EMAD_SCORE_HIGHER));
	check(emad_ema_close(ema, 0));
	file = fopen(argv[2], "wb");
	return !file || fwrite(&state, sizeof(state), 1, file) != 1 || fclose(file) != 0;
}
