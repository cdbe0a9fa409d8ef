/*
 * A trainer that saves and restores its EMA with views and emad_seed, so that its checkpoints name no run.
 *
 *     seeds URL FIRST LAST DATA
 *
 * It resumes from the file "step-FIRST" unless FIRST is 0. Every fourth step is scored and saved, and earlier ones are
 * better. DATA varies the weights. At the end it prints the best step, or else why there is none.
 */
#include "client/emad.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

enum { COUNT = 40 };

static float values[COUNT];
static const void *const data[] = {values};

static void check(int code)
{
	if (code) {
		fprintf(stderr, "%d: %s\n", code, emad_error());
		exit(EXIT_FAILURE);
	}
}

static FILE *checkpoint_open(uint64_t step, const char *mode)
{
	char path[32];
	FILE *file;

	snprintf(path, sizeof(path), "step-%" PRIu64, step);
	file = fopen(path, mode);
	check(!file);
	return file;
}

static void save(struct emad_client *client, uint64_t step)
{
	FILE *file = checkpoint_open(step, "wb");
	struct emad_scored scored;
	struct emad_score score;
	struct emad_view *view;

	check(emad_view_open(client, "net", "ema", step, -1, &view));
	check(emad_view_read_named(view, "w", EMAD_DTYPE_KEPT, values, sizeof(values)));
	check(fwrite(values, sizeof(values), 1, file) != 1 || fclose(file) != 0);
	check(emad_view_score(view, &score));
	score.name = "loss";
	score.value = (double)step;
	check(emad_score(client, "net", &score, -1, &scored));
	emad_view_close(view);
}

static void load(struct emad_trainer *trainer, uint64_t step)
{
	const struct emad_seed_options options = {.profile = "ema", .step = step, .updates = step};
	FILE *file = checkpoint_open(step, "rb");
	struct emad_push_result result;

	check(fread(values, sizeof(values), 1, file) != 1 || fclose(file) != 0);
	check(emad_seed(trainer, &options, data, -1, &result));
}

static void best_print(struct emad_client *client)
{
	struct emad_view_info info;
	struct emad_view *view;

	if (emad_view_open_best(client, "net", "loss", -1, &view) != 0) {
		puts(emad_error());
		return;
	}
	check(emad_view_facts(view, &info));
	printf("%" PRIu64 "\n", info.step);
	emad_view_close(view);
}

int main(int count, char **words)
{
	const struct emad_tensor tensor = {"w", EMAD_F32, 0, 1, (const uint64_t[]){COUNT}, NULL, NULL};
	struct emad_trainer_options options = {
		.profiles = (const char *const[]){"ema=constant:decay=0.5"},
		.profile_count = 1,
	};
	struct emad_push_result result;
	struct emad_trainer *trainer;
	struct emad_client *client;

	check(count != 5);
	options.start_step = strtoull(words[2], NULL, 10);
	options.rewind = options.start_step > 0 ? EMAD_REWIND_RESTORE : EMAD_REWIND_REFUSE;
	check(emad_client_open(words[1], 240000, &client));
	check(emad_trainer_open(client, "net", &tensor, 1, &options, &trainer));
	if (options.start_step > 0)
		load(trainer, options.start_step);
	for (uint64_t step = options.start_step + 1; step <= strtoull(words[3], NULL, 10); step++) {
		for (int i = 0; i < COUNT; i++)
			values[i] = (float)step / (float)(i + 3) + strtof(words[4], NULL);
		check(emad_push(trainer, step, data, EMAD_PUSH_WAIT, -1, &result));
		if (step % 4 == 0)
			save(client, step);
	}
	emad_trainer_close(trainer);
	best_print(client);
	emad_client_close(client);
	return EXIT_SUCCESS;
}
