/*
 * Compares each adapter's settings, and samples of its matrices A, with those of the last. See lora_check.h.
 */
#include "client/emactl/files/lora_check.h"

#include "client/files/input_file.h"
#include "proto/tensor/convert.h"

#include <jansson.h>
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { SAMPLE_ELEMENTS = 1024 };

/* Matrices from different seeds have a cosine near 0, and those of one seed 0.8 or more. */
static const double COSINE_MIN = 0.25;

static int refuse(const char *const pair[2], const char *why, struct reason *reason)
{
	return reason_set(
		reason, STATUS_EMANIFEST,
		"the LoRA adapters in %s and %s %s, so the mean of their factors is not the mean of their models: "
		"merge them with PEFT's add_weighted_adapter()",
		input_file_name(pair[0]), input_file_name(pair[1]), why);
}

/* An older PEFT omits the settings that it lacks, and their defaults are all empty. */
static bool settings_equal(const json_t *a, const json_t *b)
{
	if (json_is_number(a) && json_is_number(b))
		return json_number_value(a) == json_number_value(b);
	if (json_is_true(a) || json_is_true(b) || json_object_size(a) > 0 || json_object_size(b) > 0)
		return json_equal(a, b);
	return true;
}

static int scales_check(const char *const pair[2], struct reason *reason)
{
	static const char *const KEYS[] = {"lora_alpha", "use_rslora", "alpha_pattern"};
	json_t *configs[2];
	bool are_equal = true;

	for (int i = 0; i < 2; i++) {
		char path[PATH_MAX];

		snprintf(path, sizeof(path), "%s/adapter_config.json", pair[i]);
		configs[i] = json_load_file(path, 0, NULL);
	}
	for (size_t i = 0; i < sizeof(KEYS) / sizeof(KEYS[0]); i++)
		are_equal &= settings_equal(json_object_get(configs[0], KEYS[i]), json_object_get(configs[1], KEYS[i]));
	json_decref(configs[0]);
	json_decref(configs[1]);
	return are_equal ? 0 : refuse(pair, "have different scales (lora_alpha)", reason);
}

struct adapter_file {
	char path[PATH_MAX];
	struct input_file input;
	struct safetensors *contents; /* owned */
};

struct products {
	double mixed, squares[2];
};

static int products_add(struct adapter_file files[2], const char *name, struct products *products,
			struct reason *reason)
{
	double values[2][SAMPLE_ELEMENTS] = {{0}}, raw[SAMPLE_ELEMENTS];

	for (int i = 0; i < 2; i++) {
		const struct safetensors_entry *entry = safetensors_find(files[i].contents, name);
		size_t count;
		int code;

		if (!entry || !dtype_is_float(entry->dtype))
			return 0;
		count = entry->bytes / dtype_bytes(entry->dtype);
		count = count < SAMPLE_ELEMENTS ? count : SAMPLE_ELEMENTS;
		code = input_file_read(&files[i].input, entry->offset, raw, count * dtype_bytes(entry->dtype), reason);
		if (code)
			return code;
		convert_elements(entry->dtype, raw, DTYPE_F64, values[i], count);
	}
	for (size_t i = 0; i < SAMPLE_ELEMENTS; i++) {
		products->mixed += values[0][i] * values[1][i];
		products->squares[0] += values[0][i] * values[0][i];
		products->squares[1] += values[1][i] * values[1][i];
	}
	return 0;
}

static int factors_check(const char *const pair[2], struct reason *reason)
{
	struct adapter_file files[2] = {{.input.fd = -1}, {.input.fd = -1}};
	struct products products = {0};
	int code = 0;

	for (int i = 0; i < 2 && !code; i++) {
		snprintf(files[i].path, sizeof(files[i].path), "%s/adapter_model.safetensors", pair[i]);
		if (access(files[i].path, F_OK) == 0)
			code = input_file_begin_reading(files[i].path, &files[i].input, &files[i].contents, reason);
	}
	for (uint32_t i = 0; !code && files[0].contents && files[1].contents && i < files[0].contents->entry_count;
	     i++) {
		if (strstr(files[0].contents->entries[i].name, ".lora_A."))
			code = products_add(files, files[0].contents->entries[i].name, &products, reason);
	}
	for (int i = 0; i < 2; i++) {
		safetensors_destroy(files[i].contents);
		input_file_close(&files[i].input);
	}
	if (!code && products.mixed < COSINE_MIN * sqrt(products.squares[0] * products.squares[1]))
		return refuse(pair, "have unrelated matrices lora_A, as from different seeds", reason);
	return code;
}

int lora_check(const char *const *directories, size_t count, struct reason *reason)
{
	int code = 0;

	for (size_t i = 0; i + 1 < count && !code; i++) {
		const char *const pair[2] = {directories[i], directories[count - 1]};

		code = scales_check(pair, reason);
		if (!code)
			code = factors_check(pair, reason);
	}
	return code;
}
