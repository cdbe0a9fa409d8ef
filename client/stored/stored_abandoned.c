/*
 * Finds the scores of abandoned steps that beat a stored run's. See stored_run.h.
 */
#include "client/stored/stored_run.h"

#include "proto/format/json_text.h"

#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

static bool beats_all(const json_t *metric, double value, bool is_lower)
{
	const json_t *rows = json_object_get(metric, "scores");

	for (size_t i = 0; i < json_array_size(rows); i++) {
		const json_t *other = json_object_get(json_array_get(rows, i), "value");

		if (json_is_number(other) &&
		    (is_lower ? json_number_value(other) <= value : json_number_value(other) >= value))
			return false;
	}
	return true;
}

static void rows_add(json_t *better, const struct stored_node *abandoned, const json_t *metrics)
{
	const struct stored_manifest *manifest = abandoned->head->manifest;
	const json_t *rows = json_object_get(manifest->scores, "rows");

	for (size_t i = 0; i < 2 * json_array_size(rows); i++) {
		const json_t *row = json_array_get(rows, i / 2), *value = json_array_get(row, 3);
		const json_t *lower = json_array_get(row, 4);
		const char *name = json_string_value(json_array_get(row, 1));
		const bool is_lower = i % 2 == 0;

		if (!name || !json_is_number(value) || (json_is_boolean(lower) && json_is_true(lower) != is_lower) ||
		    !beats_all(json_object_get(metrics, name), json_number_value(value), is_lower))
			continue;
		(void)json_array_append_new(
			better, json_pack("{ss sO sO sO sb so so}", "name", name, "step", json_array_get(row, 0),
					  "profile", json_array_get(row, 2), "value", value, "lower", is_lower, "run",
					  json_text_string("%016" PRIx64, manifest->summary.average_id), "state_dir",
					  json_text_string("%s", abandoned->path)));
	}
}

json_t *stored_abandoned_scores(const struct stored_run *run, const json_t *metrics)
{
	const struct stored_manifest *own = run->nodes->head->manifest;
	char name[GENERATION_DIRECTORY_BYTES], prefix[STORED_NAME_BYTES], path[PATH_MAX];
	struct paths entries = {.items = NULL};
	json_t *better = json_array();

	generation_directory_write(run->model, name);
	(void)snprintf(prefix, sizeof(prefix), "%s%%%%old-", name);
	(void)snprintf(path, sizeof(path), "%s/checkpoints", run->nodes->path);
	(void)paths_list(&entries, path, NULL);
	for (uint64_t i = 0; i < entries.count; i++) {
		const char *entry = path_name(entries.items[i]);
		struct stored_node archived;

		if (strncmp(entry, prefix, strlen(prefix)) != 0 || strlen(entry) > MODEL_NAME_BYTES_MAX)
			continue;
		if (stored_node_init(&archived, run->nodes->path, entry) == 0 && archived.head && own->origin != 0 &&
		    archived.head->manifest->origin == own->origin &&
		    archived.head->manifest->summary.average_id != own->summary.average_id)
			rows_add(better, &archived, metrics);
		stored_node_finish(&archived);
	}
	paths_finish(&entries);
	if (json_array_size(better) > 0)
		return better;
	json_decref(better);
	return NULL;
}
