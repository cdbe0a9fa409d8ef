/*
 * Runs of one name on a simulated disk, each with a best version and snapshot= files.
 */
#pragma once

#include <jansson.h>
#include <stdio.h>

#include "tests/unit/one_checkpoint.h"

static const char NAME[] = "run42/net";

static inline void boot(void)
{
	start();
	host.holds_files = false;
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
}

static inline void empty_setup(void)
{
	disk = disk_create();
	disk_use(disk);
	boot();
}

static inline struct request request_of(enum operation operation, const char *name)
{
	struct request request = {.operation = operation};

	request_set(&request, model, text_of(name));
	return request;
}

static inline void score(uint64_t step)
{
	struct request request = request_of(OP_SCORE, NAME);

	request_set(&request, step, step);
	request_set(&request, score, text_of("accuracy"));
	request_set(&request, value, (double)step);
	(void)fake_host_expect(&host, fake_host_ask(&host, 5000, &request, NULL, 0), 0);
}

/* A new run of four steps, whose average is base + step. Step 2 is scored. */
static inline void train(const char *name, int base)
{
	fake_trainer_init(&trainer, &host, name, fake_manifest(0, 1));
	trainer.profiles[0] = name == NAME ? "ema=constant:decay=0,snapshot=2" : "ema=constant:decay=0";
	trainer.resume = "never";
	fake_trainer_join(&trainer);
	for (int step = 1; step <= 4; step++) {
		fake_trainer_fill(&trainer, 0, (float)(base + step));
		(void)fake_host_expect(&host, fake_trainer_push(&trainer, (uint64_t)step, 0, true), 0);
		if (step == 2 && name == NAME)
			score(2);
	}
	fake_host_gone(&host, trainer.peer);
	fake_host_gone(&host, trainer.peer + 1000);
}

static inline json_t *answer_of(enum operation operation, const char *name)
{
	json_t *root = json_loads(fake_host_expect(&host, fake_query(&host, operation, name), 0)->body, 0, NULL);

	ck_assert_ptr_nonnull(root);
	return root;
}

static inline int average_of(const char *name)
{
	return (int)fake_average(&host, name, "ema");
}

/* The last value in a snapshot= file of the current run. */
static inline int snapshot_of(uint64_t step)
{
	char path[100];
	uint64_t bytes;
	const uint8_t *file;
	float value;

	snprintf(path, sizeof path, "/state/snapshots/run42/net/ema/%020d.safetensors", (int)step);
	file = disk_file(disk, path, &bytes);
	if (!file)
		return 0;
	memcpy(&value, file + bytes - sizeof value, sizeof value);
	return (int)value;
}

/* Checks that the runs of the bases 100 and 200 are both there at their last steps, and that each has its own files. */
static inline void runs_check(void)
{
	json_t *history = answer_of(OP_HISTORY, NAME), *row;
	const int current = average_of(NAME), base = current / 100 * 100;
	bool has_ended[3] = {false};
	size_t i;

	has_ended[current / 100] = current % 100 == 4;
	ck_assert_int_eq(average_of("run42/net@2"), base + 2);
	ck_assert_int_eq(snapshot_of(2), base + 2);
	ck_assert_int_eq(snapshot_of(4), current % 100 == 4 ? base + 4 : 0);
	json_array_foreach(json_object_get(history, "archived"), i, row)
	{
		const json_t *best = json_object_get(json_object_get(row, "best"), "accuracy");
		const int last = average_of(json_string_value(json_object_get(row, "model")));

		has_ended[last / 100] |= last % 100 == 4;
		ck_assert_int_eq(average_of(json_string_value(json_object_get(best, "model"))), last / 100 * 100 + 2);
	}
	ck_assert(has_ended[1] && has_ended[2]);
	json_decref(history);
}
