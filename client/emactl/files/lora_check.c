/*
 * Compares each adapter's settings with those of the last. See lora_check.h.
 */
#include "client/emactl/files/lora_check.h"

#include "client/files/input_file.h"

#include <fnmatch.h>
#include <jansson.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

struct scales {
	json_t *adapters; /* owned, like the next member; the settings by the adapter's name, or NULL if they are
			     unknown */
	json_t *run;      /* the name of the run, if that has PEFT's layers but no settings; else NULL */
};

/* An older PEFT omits the settings that it lacks, and their defaults are all empty. */
static bool settings_equal(const json_t *a, const json_t *b)
{
	if (json_is_number(a) && json_is_number(b))
		return json_number_value(a) == json_number_value(b);
	if (json_is_true(a) || json_is_true(b) || json_object_size(a) > 0 || json_object_size(b) > 0)
		return json_equal(a, b);
	return true;
}

/* Different ranks need no check, because they give different shapes. */
static bool scales_equal(const json_t *a, const json_t *b)
{
	static const char *const KEYS[] = {"lora_alpha", "use_rslora", "alpha_pattern"};
	bool are_equal = true;

	for (size_t i = 0; i < sizeof(KEYS) / sizeof(KEYS[0]); i++)
		are_equal &= settings_equal(json_object_get(a, KEYS[i]), json_object_get(b, KEYS[i]));
	return are_equal;
}

/* Adapters of one name must agree. A directory's adapter has no name, and must agree with any. */
static bool adapters_agree(json_t *adapters, json_t *others)
{
	const char *name, *other_name;
	json_t *settings, *other;
	bool is_any_equal = !adapters || !others;

	json_object_foreach(adapters, name, settings)
	{
		json_object_foreach(others, other_name, other)
		{
			if (scales_equal(settings, other))
				is_any_equal = true;
			else if (strcmp(name, other_name) == 0)
				return false;
		}
	}
	return is_any_equal;
}

/* Returns the settings in an adapter's directory, or beside its file; NULL if there are none. */
static json_t *config_load(const char *adapter)
{
	const char *name = basename(adapter);
	const bool is_file = strncmp(name, "adapter_model.", strlen("adapter_model.")) == 0;
	char path[PATH_MAX];

	if (is_file)
		snprintf(path, sizeof(path), "%.*sadapter_config.json", (int)(name - adapter), adapter);
	else
		snprintf(path, sizeof(path), "%s/adapter_config.json", adapter);
	return json_pack("{s:o}", "", json_load_file(path, 0, NULL));
}

static json_t *recorded_load(const struct safetensors *contents)
{
	const char *text = safetensors_metadata_get(contents, "emad.attributes");
	json_t *attributes = text ? json_loads(text, 0, NULL) : NULL;
	json_t *adapters = json_incref(json_object_get(attributes, "emad.lora"));

	json_decref(attributes);
	return adapters;
}

static struct scales scales_load(const char *path)
{
	struct scales scales = {.adapters = config_load(path)};
	struct safetensors *contents = NULL;
	struct input_file file = {.fd = -1};

	if (!scales.adapters && input_file_begin_reading(path, &file, &contents, NULL) == 0)
		scales.adapters = recorded_load(contents);
	for (uint32_t i = 0; contents && !scales.adapters && !scales.run && i < contents->entry_count; i++) {
		if (fnmatch("*.lora_A.*.weight", contents->entries[i].name, 0) == 0)
			scales.run = json_string(safetensors_metadata_get(contents, "emad.model"));
	}
	input_file_close(&file);
	safetensors_destroy(contents);
	return scales;
}

/* Whether two names are those of one run, perhaps with "@STEP". */
static bool is_one_run(const char *a, const char *b)
{
	return a && b && strcspn(a, "@") == strcspn(b, "@") && strncmp(a, b, strcspn(a, "@")) == 0;
}

static int pair_check(const char *path, const char *last_path, const struct scales *last, struct reason *reason)
{
	const struct scales own = scales_load(path);
	int code = 0;

	if (!adapters_agree(own.adapters, last->adapters))
		code = reason_set(
			reason, STATUS_EMANIFEST,
			"the LoRA adapters in %s and %s have different scales (lora_alpha), so the mean of their factors "
			"is not the mean of their models: merge them with PEFT's add_weighted_adapter()",
			input_file_name(path), input_file_name(last_path));
	else if ((own.run || last->run) && !is_one_run(json_string_value(own.run), json_string_value(last->run)))
		code = reason_set(
			reason, STATUS_EMANIFEST,
			"%s does not record the scale (lora_alpha) of its LoRA adapter, which a mean must "
			"respect: export each run with --like the directory of its own adapter, and merge those "
			"directories",
			input_file_name(own.run ? path : last_path));
	json_decref(own.adapters);
	json_decref(own.run);
	return code;
}

int lora_check(const char *const *paths, size_t count, struct reason *reason)
{
	const struct scales last = scales_load(paths[count - 1]);
	int code = 0;

	for (size_t i = 0; i + 1 < count && !code; i++)
		code = pair_check(paths[i], paths[count - 1], &last, reason);
	json_decref(last.adapters);
	json_decref(last.run);
	return code;
}

int lora_check_base(const struct safetensors *average, const char *base, struct reason *reason)
{
	json_t *own = recorded_load(average), *wanted = config_load(base);
	const bool agree = adapters_agree(own, wanted);

	json_decref(own);
	json_decref(wanted);
	return agree ? 0
		     : reason_set(
			       reason, STATUS_EARGUMENT,
			       "the LoRA adapter in %s has another scale (lora_alpha) than the EMA was trained with: set "
			       "--like to an adapter that this training has saved",
			       input_file_name(base));
}
