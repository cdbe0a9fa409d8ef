/*
 * Compares each adapter's settings with those of the last. See lora_check.h.
 */
#include "client/emactl/files/lora_check.h"

#include "client/files/input_file.h"

#include <jansson.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

/* An older PEFT omits the settings that it lacks, and their defaults are all empty. */
static bool settings_equal(const json_t *a, const json_t *b)
{
	if (json_is_number(a) && json_is_number(b))
		return json_number_value(a) == json_number_value(b);
	if (json_is_true(a) || json_is_true(b) || json_object_size(a) > 0 || json_object_size(b) > 0)
		return json_equal(a, b);
	return true;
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
	return json_load_file(path, 0, NULL);
}

static int scales_check(const char *const pair[2], struct reason *reason)
{
	static const char *const KEYS[] = {"lora_alpha", "use_rslora", "alpha_pattern"};
	json_t *configs[2] = {config_load(pair[0]), config_load(pair[1])};
	bool are_equal = true;

	for (size_t i = 0; i < sizeof(KEYS) / sizeof(KEYS[0]); i++)
		are_equal &= settings_equal(json_object_get(configs[0], KEYS[i]), json_object_get(configs[1], KEYS[i]));
	json_decref(configs[0]);
	json_decref(configs[1]);
	if (are_equal)
		return 0;
	return reason_set(
		reason, STATUS_EMANIFEST,
		"the LoRA adapters in %s and %s have different scales (lora_alpha), so the mean of their factors "
		"is not the mean of their models: merge them with PEFT's add_weighted_adapter()",
		input_file_name(pair[0]), input_file_name(pair[1]));
}

int lora_check(const char *const *paths, size_t count, struct reason *reason)
{
	int code = 0;

	for (size_t i = 0; i + 1 < count && !code; i++) {
		const char *const pair[2] = {paths[i], paths[count - 1]};

		code = scales_check(pair, reason);
	}
	return code;
}
