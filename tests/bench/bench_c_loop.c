/*
 * A training loop in C that keeps its EMA with emad_ema_*, and in turns with a loop of its own.
 *
 *     bench_c_loop URL PARAMETERS [TENSORS]
 *
 * For each line of input it makes one round, and prints for how many seconds each way has blocked the training: its
 * own loop, a background update with its fence, and an update that copies at once. At the end it compares the EMAs.
 */
#include "client/emad.h"
#include "tests/bench/clock.h"

#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* A forward and a backward pass take this many times as long as the own loop. Real ones take longer. */
enum { PASS_FACTOR = 8 };

static void check(int code)
{
	if (code)
		errx(EXIT_FAILURE, "%s", emad_error());
}

static float *array_create(size_t count)
{
	float *array = malloc(count * sizeof(*array));

	if (!array)
		errx(EXIT_FAILURE, "out of memory");
	for (size_t i = 0; i < count; i++)
		array[i] = 1;
	return array;
}

static double own_update(float *restrict average, const float *restrict weights, size_t count)
{
	const double begun = clock_seconds();

	for (size_t i = 0; i < count; i++)
		average[i] += (float)(1 - 0.999) * (weights[i] - average[i]);
	return clock_seconds() - begun;
}

/* The passes keep this thread's core busy between the update and the fence. */
static double daemon_update(struct emad_ema *ema, void *const *weights, unsigned flags, double pass_seconds)
{
	double begun = clock_seconds(), blocked;

	check(emad_ema_update(ema, weights, flags));
	blocked = clock_seconds() - begun;
	while (clock_seconds() < begun + blocked + pass_seconds)
		continue;
	begun = clock_seconds();
	check(emad_ema_fence(ema));
	return blocked + clock_seconds() - begun;
}

/* Opens an EMA of tensor_count tensors with `length` values each, which lie one after another. Fills `data`. */
static struct emad_ema *ema_open(const char *url, float *weights, uint64_t length, uint32_t tensor_count, void **data)
{
	const struct emad_ema_options options = {.schedule = "constant:decay=0.999", .url = url};
	struct emad_tensor *tensors = calloc(tensor_count, sizeof(*tensors));
	char(*names)[16] = calloc(tensor_count, sizeof(*names));
	struct emad_ema *ema;

	if (!tensors || !names || !data)
		errx(EXIT_FAILURE, "out of memory");
	for (uint32_t i = 0; i < tensor_count; i++) {
		snprintf(names[i], sizeof(names[i]), "w%u", i);
		tensors[i] = (struct emad_tensor){
			.name = names[i], .dtype = EMAD_F32, .dimension_count = 1, .shape = &length};
		data[i] = weights + i * length;
	}
	check(emad_ema_open("c", tensors, tensor_count, data, &options, &ema));
	free(tensors);
	free((void *)names);
	return ema;
}

int main(int argc, char **argv)
{
	const uint32_t tensor_count = argc == 4 ? (uint32_t)strtoul(argv[3], NULL, 10) : 1;
	const uint64_t length = argc >= 3 && tensor_count ? strtoull(argv[2], NULL, 10) / tensor_count : 0;
	const uint64_t count = length * tensor_count;
	float *weights, *average;
	struct emad_ema *ema;
	void **data;

	if (count == 0)
		errx(EXIT_FAILURE, "usage: bench_c_loop URL PARAMETERS [TENSORS]");
	weights = array_create(count);
	average = array_create(count);
	data = (void **)calloc(tensor_count, sizeof(*data));
	ema = ema_open(argv[1], weights, length, tensor_count, data);
	while (getchar() != EOF) {
		double own, background, at_once;

		for (size_t i = 0; i < count; i++)
			weights[i] += 0.5f;
		own = own_update(average, weights, count);
		background = daemon_update(ema, data, EMAD_EMA_BACKGROUND, PASS_FACTOR * own);
		own = (own + own_update(average, weights, count)) / 2;
		at_once = daemon_update(ema, data, 0, PASS_FACTOR * own);
		printf("%g %g %g\n", own, background, at_once);
		fflush(stdout);
	}
	check(emad_ema_read(ema, data));
	check(emad_ema_close(ema, 0));
	if (memcmp((void *)weights, (void *)average, count * sizeof(*weights)) != 0)
		errx(EXIT_FAILURE, "the two EMAs differ");
	free((void *)data);
	free(weights);
	free(average);
	return EXIT_SUCCESS;
}
