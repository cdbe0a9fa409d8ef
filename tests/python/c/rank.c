/*
 * A process that makes the calls of emad_ema_* and emad_watch_* that c_ranks.py writes to its standard input.
 *
 * A command is a line of words, and the values that it needs follow as raw bytes. The answer is a line for each
 * warning, a line with the code and the error, and after a success the values that were read.
 */
#include "client/emad.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { ENTRY_COUNT_MAX = 64, DIMENSION_COUNT = 4 };

/* Each buffer has its exact size, so that the address sanitizer sees any overrun. */
struct buffers {
	void *data[ENTRY_COUNT_MAX];
	size_t bytes[ENTRY_COUNT_MAX];
};

static struct emad_tensor tensors[ENTRY_COUNT_MAX];
static uint64_t boxes[ENTRY_COUNT_MAX][3][DIMENSION_COUNT];
static size_t count;
static struct buffers weights, copy, saved;
static struct emad_ema_record record;
static struct emad_ema *ema;
static struct emad_client *client;
static struct emad_watch *watch;

static const char *word(void)
{
	return strtok(NULL, " \n");
}

static int number(void)
{
	return atoi(word());
}

static void receive(void *data, size_t bytes)
{
	if (bytes > 0 && fread(data, bytes, 1, stdin) != 1)
		exit(EXIT_FAILURE);
}

static void buffers_receive(const struct buffers *buffers)
{
	for (size_t i = 0; i < count; i++)
		receive(buffers->data[i], buffers->bytes[i]);
}

static void buffers_add(struct buffers *buffers, size_t bytes)
{
	buffers->bytes[count] = bytes;
	buffers->data[count] = bytes ? malloc(bytes) : NULL;
}

static int answer(int code, const struct buffers *buffers)
{
	printf("%d %s\n", code, code ? emad_error() : "");
	for (size_t i = 0; !code && buffers && i < count; i++)
		if (buffers->data[i])
			fwrite(buffers->data[i], buffers->bytes[i], 1, stdout);
	return code;
}

static void on_warning(void *stream, const char *text)
{
	fprintf(stream, "warning %s\n", text);
	fflush(stream);
}

static void tensor_add(void)
{
	struct emad_tensor *tensor = &tensors[count];
	const uint64_t **lists[] = {&tensor->shape, &tensor->offset, &tensor->extent};

	tensor->name = strdup(word());
	tensor->dtype = (enum emad_dtype)number();
	tensor->flags = (uint32_t)number();
	tensor->dimension_count = (uint32_t)number();
	buffers_add(&weights, (size_t)number());
	buffers_add(&copy, weights.bytes[count]);
	buffers_add(&saved, (size_t)number());
	for (int i = 0, list_count = number(); i < list_count; i++) {
		for (uint32_t d = 0; d < tensor->dimension_count; d++)
			boxes[count][i][d] = (uint64_t)number();
		*lists[i] = boxes[count][i];
	}
	count++;
}

static void ema_open(void)
{
	struct emad_ema_options options = {
		.record = &record, .saved = saved.data, .warn = on_warning, .context = stdout};

	options.url = word();
	options.schedule = word();
	options.rank = (uint32_t)number();
	options.world = (uint32_t)number();
	options.timeout_ms = number();
	receive(&record, sizeof(record));
	buffers_receive(&weights);
	buffers_receive(&saved);
	answer(emad_ema_open("net", tensors, count, weights.data, &options, &ema), NULL);
}

static void ema_update(void)
{
	const int code = emad_ema_fence(ema);

	buffers_receive(&weights);
	answer(code ? code : emad_ema_update(ema, weights.data, (unsigned)number()), NULL);
}

static void ema_save(void)
{
	if (answer(emad_ema_save(ema, saved.data, &record), &saved) == 0)
		fwrite(&record, sizeof(record), 1, stdout);
}

/* Answers with what a program would put into its checkpoint, whatever has become of the last save. */
static void saved_show(void)
{
	answer(0, &saved);
	fwrite(&record, sizeof(record), 1, stdout);
}

static void watch_open(void)
{
	const int code = emad_client_open(word(), 240000, &client), every = number();

	answer(code ? code : emad_watch_open(client, "net", (uint64_t)every, (unsigned)number(), &watch), NULL);
}

/* Answers with the values and the step of a view. The step is -1 for no view. */
static void view_answer(bool is_best)
{
	struct emad_view_info info = {.step = UINT64_MAX};
	struct emad_view *view = NULL;
	int code = is_best ? emad_view_open_best(client, "net", "loss", -1, &view)
			   : emad_watch_next(watch, number(), &view);

	for (size_t i = 0; !code && view && i < count; i++)
		code = emad_view_read_named(view, tensors[i].name, EMAD_DTYPE_KEPT, saved.data[i], saved.bytes[i]);
	if (!code && view)
		code = emad_view_facts(view, &info);
	if (answer(code, &saved) == 0)
		fwrite(&info.step, sizeof(info.step), 1, stdout);
	if (is_best)
		emad_view_close(view);
}

static void watch_score(void)
{
	struct emad_scored scored = {0};
	const int code = emad_watch_score(watch, "loss", number(), EMAD_SCORE_LOWER, &scored);

	if (scored.warning[0])
		on_warning(stdout, scored.warning);
	answer(code, NULL);
}

int main(void)
{
	char line[1024];

	while (fflush(stdout) == 0 && fgets(line, sizeof(line), stdin)) {
		const char *command = strtok(line, " \n");

		if (strcmp(command, "tensor") == 0)
			tensor_add();
		else if (strcmp(command, "open") == 0)
			ema_open();
		else if (strcmp(command, "update") == 0)
			ema_update();
		else if (strcmp(command, "skip") == 0)
			answer(emad_ema_update(ema, NULL, EMAD_EMA_SKIP), NULL);
		else if (strcmp(command, "read") == 0)
			answer(emad_ema_read(ema, copy.data), &copy);
		else if (strcmp(command, "save") == 0)
			ema_save();
		else if (strcmp(command, "saved") == 0)
			saved_show();
		else if (strcmp(command, "score") == 0)
			answer(emad_ema_score(ema, "loss", number(), EMAD_SCORE_LOWER), NULL);
		else if (strcmp(command, "close") == 0)
			answer(emad_ema_close(ema, (unsigned)number()), NULL);
		else if (strcmp(command, "watch") == 0)
			watch_open();
		else if (strcmp(command, "next") == 0 || strcmp(command, "best") == 0)
			view_answer(strcmp(command, "best") == 0);
		else if (strcmp(command, "watch-score") == 0)
			watch_score();
		else
			abort();
	}
	emad_watch_close(watch);
	emad_client_close(client);
	return EXIT_SUCCESS;
}
