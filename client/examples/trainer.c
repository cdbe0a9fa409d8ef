/* A trainer in C: cc trainer.c $(pkg-config --cflags --libs emad) && ./a.out && emactl get examples/c weight */
#include <emad.h>

#include <stdio.h>
#include <stdlib.h>

static void check(int code)
{
	if (code < 0) {
		fprintf(stderr, "%s\n", emad_error());
		exit(EXIT_FAILURE);
	}
}

int main(void)
{
	float weight[4] = {0};
	const uint64_t shape[] = {4};
	const struct emad_tensor tensors[] = {{"weight", EMAD_F32, .dimension_count = 1, .shape = shape}};
	const void *data[] = {weight};
	struct emad_client *client;
	struct emad_trainer *trainer;

	check(emad_daemon_start(-1)); /* does nothing if a daemon is running */
	check(emad_client_open(NULL, -1, &client));
	check(emad_trainer_open(client, "examples/c", tensors, 1, NULL, &trainer));
	for (uint64_t step = 1; step <= 100; step++) {
		for (int i = 0; i < 4; i++)
			weight[i] += 0.1f * ((float)i - weight[i]); /* gradient descent towards 0, 1, 2, 3 */
		check(emad_push(trainer, step, data, 0, -1, NULL));
	}
	check(emad_flush(trainer, -1, NULL)); /* waits until every step is averaged */
	emad_trainer_close(trainer);
	emad_client_close(client);
	return EXIT_SUCCESS;
}
