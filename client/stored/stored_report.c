/*
 * Describes a stored run as a daemon would. See stored_run.h.
 */
#include "client/stored/stored_run.h"

#include "client/files/input_file.h"
#include "client/files/text_stream.h"
#include "client/stored/score_table.h"

#include <inttypes.h>
#include <math.h>
#include <stdlib.h>

static void members_write(const struct stored_run *run, FILE *text)
{
	const struct stored_manifest *manifest = run->nodes->head->manifest;
	const struct generation_summary *summary = &manifest->summary;

	/* The names of models and profiles need no escapes. */
	fprintf(text, "{\"model\":\"%s\",\"step\":%" PRIu64 ",\"updates\":%" PRIu64 ",\"closed\":%s,", run->model,
		summary->name.step, summary->updates, manifest->is_closed ? "true" : "false");
	fprintf(text, "\"refused\":%" PRIu64 ",\"lost\":%" PRIu64 ",", manifest->refused, manifest->lost);
	if (manifest->missed_step > 0)
		fprintf(text, "\"missed_step\":%" PRIu64 ",", manifest->missed_step);
	else
		fputs("\"missed_step\":null,", text);
	fputs("\"profiles\":[", text);
	for (uint32_t i = 0; i < summary->file_count; i++) {
		fprintf(text, "%s{\"name\":\"%s\"", i > 0 ? "," : "", summary->files[i].profile);
		if (i == 0 && isfinite(manifest->length))
			fprintf(text, ",\"length\":%.0f", manifest->length);
		fputc('}', text);
	}
	fputs("],", text);
}

/* Writes a row for each tensor of the model that a profile's file lacks. */
static void dropped_write(const struct stored_checkpoint *checkpoint, uint32_t profile, const char **comma, FILE *text)
{
	struct json_slice rows = json_slice_of(checkpoint->manifest->tensors), row;
	char *path = stored_checkpoint_file(checkpoint, profile);
	struct safetensors *contents;
	struct input_file file;
	struct reason ignored; /* The error is reported later, when the file's tensors are read. */

	if (!path)
		return;
	(void)input_file_begin_reading(path, &file, &contents, &ignored);
	while (contents && json_slice_next(&rows, &row)) {
		const struct json_slice quoted = json_slice_item(row, 0);
		char name[TENSOR_NAME_BYTES_MAX + 1];

		if (!json_slice_string(quoted, name, sizeof(name)) || safetensors_find(contents, name))
			continue;
		fprintf(text, "%s{\"name\":%.*s,\"entries\":{\"%s\":\"drop\"}}", *comma, (int)quoted.bytes, quoted.text,
			checkpoint->manifest->summary.files[profile].profile);
		*comma = ",";
	}
	input_file_close(&file);
	safetensors_destroy(contents);
	free(path);
}

/* Lists only the tensors that a profile drops, because readers use this member only to warn about those. */
static void tensors_write(const struct stored_checkpoint *checkpoint, FILE *text)
{
	const char *comma = "";

	fputs("\"tensors\":[", text);
	for (uint32_t i = 0; i < checkpoint->manifest->summary.file_count; i++)
		dropped_write(checkpoint, i, &comma, text);
	fputs("],", text);
}

static int report_make(const struct stored_run *run, char **ret_json)
{
	struct score_table table = {.rows = NULL};
	struct text_stream json;
	int code = 0;

	for (const struct stored_node *node = run->nodes; node < run->nodes + run->node_count && code == 0; node++) {
		uint64_t step_max;

		if (stored_run_steps(run, node, &step_max))
			code = score_table_add_stored(&table, node, step_max);
	}
	if (code == 0)
		code = text_stream_open(&json);
	if (code == 0) {
		members_write(run, json.file);
		tensors_write(run->nodes->head, json.file);
		score_table_write(&table, run->model, json.file);
		fputc('}', json.file);
		code = text_stream_close(&json, ret_json);
	}
	score_table_finish(&table);
	return code;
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
