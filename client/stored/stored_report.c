/*
 * Describes a stored run as a daemon would. See stored_run.h.
 */
#include "client/stored/stored_run.h"

#include "client/files/input_file.h"
#include "client/stored/score_table.h"
#include "proto/format/json_text.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>

static json_t *profile_rows(const struct stored_manifest *manifest)
{
	json_t *rows = json_array();
	int code = 0;

	for (uint32_t i = 0; i < manifest->summary.file_count; i++)
		code |= json_array_append_new(rows, json_pack("{ss}", "name", manifest->summary.files[i].profile));
	if (isfinite(manifest->length))
		code |= json_object_set_new(json_array_get(rows, 0), "length",
					    manifest->length < 0x1p63 ? json_integer((json_int_t)manifest->length)
								      : json_real(manifest->length));
	if (code == 0)
		return rows;
	json_decref(rows);
	return NULL;
}

/* Adds a row for each of the model's tensors that a profile's file lacks. */
static int dropped_add(json_t *rows, const struct stored_checkpoint *checkpoint, const json_t *tensors, uint32_t index)
{
	const char *profile = checkpoint->manifest->summary.files[index].profile;
	char *path = stored_checkpoint_file(checkpoint, index);
	struct safetensors *contents;
	struct input_file file;
	struct reason ignored; /* The error is reported later, when the file's tensors are read. */
	int code = 0;

	if (!path)
		return -ENOMEM;
	(void)input_file_begin_reading(path, &file, &contents, &ignored);
	for (size_t i = 0; contents && i < json_array_size(tensors); i++) {
		const char *name = json_string_value(json_array_get(json_array_get(tensors, i), 0));

		if (name && !safetensors_find(contents, name))
			code |= json_array_append_new(
				rows, json_pack("{ss s{ss}}", "name", name, "entries", profile, "drop"));
	}
	input_file_close(&file);
	safetensors_destroy(contents);
	free(path);
	return code;
}

/* Lists only the tensors that a profile drops, because readers use this member only to warn about those. */
static json_t *dropped_rows(const struct stored_checkpoint *checkpoint)
{
	json_t *rows = json_array(), *tensors;
	int code = json_text_parse_optional(checkpoint->manifest->tensors, &tensors);

	for (uint32_t i = 0; i < checkpoint->manifest->summary.file_count && code == 0; i++)
		code = dropped_add(rows, checkpoint, tensors, i);
	json_decref(tensors);
	if (code == 0)
		return rows;
	json_decref(rows);
	return NULL;
}

static json_t *unproven_step(const struct stored_run *run)
{
	const struct stored_node *const end = run->nodes + run->node_count;
	uint64_t last = 0, settled = 0, untraced;

	for (const struct stored_node *node = run->nodes; node < end; node++) {
		const uint64_t step =
			node->head && node->role != ROLE_UNRELATED ? node->head->manifest->unproven_step : 0;
		uint64_t *largest = &last;

		for (const struct stored_node *other = run->nodes; other < end; other++)
			if (step > 0 && stored_run_settles(other, node, step))
				largest = &settled;
		*largest = step > *largest ? step : *largest;
	}
	/* The seed that a node has doubted is of that step, or of the next if the node had no score there. */
	if (settled > last) {
		if (stored_run_untraced(run, settled + 1, &untraced) || untraced > settled)
			untraced = settled;
		last = untraced > last ? untraced : last;
	}
	return last > 0 ? json_integer((json_int_t)last) : NULL;
}

static json_t *report_of(const struct stored_run *run, json_t *scores)
{
	const struct stored_manifest *manifest = run->nodes->head->manifest;
	json_t *missed_step = manifest->missed_step > 0 ? json_integer((json_int_t)manifest->missed_step) : json_null();

	return json_pack("{ss sI sI sb sI sI so so so sO so* so*}", "model", run->model, "step",
			 (json_int_t)manifest->summary.name.step, "updates", (json_int_t)manifest->summary.updates,
			 "closed", manifest->is_closed, "refused", (json_int_t)manifest->refused, "lost",
			 (json_int_t)manifest->lost, "missed_step", missed_step, "profiles", profile_rows(manifest),
			 "tensors", dropped_rows(run->nodes->head), "scores", json_object_get(scores, "scores"),
			 "unproven_step", unproven_step(run), "better_abandoned",
			 stored_abandoned_scores(run, json_object_get(scores, "scores")));
}

json_t *stored_run_scores(const struct stored_run *run)
{
	struct score_table table = {.rows = NULL};
	json_t *report;
	int code = 0;

	for (const struct stored_node *node = run->nodes; node < run->nodes + run->node_count && code == 0; node++) {
		uint64_t step_max;

		if (stored_run_steps(run, node, &step_max))
			code = score_table_add_stored(&table, run, node);
	}
	report = code ? NULL : json_pack("{so}", "scores", score_table_report(&table, run->model));
	score_table_finish(&table);
	return report;
}

static int report_make(const struct stored_run *run, char **ret_json)
{
	json_t *scores = stored_run_scores(run), *report = scores ? report_of(run, scores) : NULL;

	*ret_json = json_text(report);
	json_decref(report);
	json_decref(scores);
	return *ret_json ? 0 : -ENOMEM;
}

int stored_report(const char *directory, const char *model, char **ret_json, struct reason *reason)
{
	struct stored_run run;
	int code = stored_run_open(&run, directory, model, reason);

	if (code == 0 && !run.nodes->head)
		code = reason_set(reason, STATUS_ENOVERSION,
				  "%s has no checkpoint of '%s' yet: wait for its daemon to write one, or request one "
				  "from that daemon",
				  input_file_name(directory), model);
	if (code == 0)
		code = report_make(&run, ret_json);
	stored_run_close(&run);
	return code;
}
