/*
 * remove: deletes a model from memory and from disk, or one of its archived runs.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/requests/archived.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/format_number.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

enum { REMOVE_RUN };

static const struct command_option REMOVE_OPTIONS[] = {
	[REMOVE_RUN] = {"run", 'r', "RUN", "delete only the archived run with this id"},
	{0},
};

/* How much the disk holds of the model, with what was set aside. 0 if the daemon does not say. */
static uint64_t disk_bytes(const struct emactl *emactl, struct emad_client *client, const char *name)
{
	json_t *answer = NULL;
	const json_t *model;
	uint64_t bytes = 0;
	char *text;
	size_t i;

	if (emad_list_json(client, emactl->timeout_ms, &text) == 0) {
		answer = json_loads(text, 0, NULL);
		emad_free(text);
	}
	json_array_foreach(json_object_get(answer, "models"), i, model)
	{
		const char *found = json_string_value(json_object_get(model, "model"));

		if (found && strcmp(found, name) == 0)
			bytes = (uint64_t)json_integer_value(json_object_get(model, "disk_bytes"));
	}
	json_decref(answer);
	return bytes;
}

static int remove_print(const struct emactl *emactl, const char *model, uint64_t memory_bytes, uint64_t disk_freed_bytes)
{
	if (emactl->is_json) {
		return output_answer(emactl, json_pack("{s:o, s:o, s:o}", "model", answer_text(model),
		                                       "freed_bytes", answer_number(memory_bytes),
		                                       "freed_disk_bytes", answer_number(disk_freed_bytes)));
	} else if (!emactl->is_quiet) {
		table_write_safe(stdout, model);
		printf(" removed: %s of memory", format_bytes(memory_bytes).text);
		printf(" and %s of disk freed\n", format_bytes(disk_freed_bytes).text);
	}
	return 0;
}

static int model_remove(const struct emactl *emactl, struct emad_client *client, const char *model)
{
	const uint64_t before = disk_bytes(emactl, client, model);
	uint64_t memory_bytes = 0, after;
	const int code = emad_remove(client, model, emactl->timeout_ms, &memory_bytes);

	if (code)
		return output_library_error(emactl, code);
	after = disk_bytes(emactl, client, model);
	return remove_print(emactl, model, memory_bytes, before > after ? before - after : 0);
}

static int archived_remove(const struct emactl *emactl, struct emad_client *client, const char *model)
{
	struct archived_run run;
	int code, status = archived_find(emactl, client, model, emactl->values[REMOVE_RUN], &run);

	if (status)
		return status;
	code = emad_remove_run(client, model, run.id, emactl->timeout_ms);
	if (code)
		return output_library_error(emactl, code);
	if (emactl->is_json)
		return output_answer(emactl, json_pack("{s:o, s:s, s:i, s:o}", "model", answer_text(model), "run", run.id,
		                                       "freed_bytes", 0, "freed_disk_bytes", answer_number(run.bytes)));
	if (!emactl->is_quiet) {
		table_write_safe(stdout, model);
		printf(": removed the archived run %s (step %" PRIu64 ", %s)\n", run.id, run.step, format_bytes(run.bytes).text);
	}
	return 0;
}

static int remove_run(struct emactl *emactl)
{
	const char *model = emactl->arguments[0];
	struct emad_client *client;
	int status = ask_connect(emactl, &client);

	if (status)
		return status;
	status = emactl->values[REMOVE_RUN] ? archived_remove(emactl, client, model) : model_remove(emactl, client, model);
	emad_client_close(client);
	return status;
}

const struct command COMMAND_REMOVE = {
	.name = "remove",
	.arguments = "MODEL",
	.argument_count_min = 1,
	.argument_count_max = 1,
	.summary = "delete a model, or one of its archived runs",
	.text = "Deletes a model and all its EMAs, at once and without asking: its memory, its checkpoints, the EMAs that\n"
		"snapshot= kept, its best versions, and all its archived runs. You cannot undo this: run 'emactl export'\n"
		"first to keep an EMA. Checkpoints that are marked as kept stay on disk, archived. Readers that have the\n"
		"model open keep what they see. If a trainer still pushes to the model, the push fails.\n"
		"\n--run deletes one archived run with all its files, and nothing else. 'emactl history' lists the ids.\n"
		"\nJSON: one object: model, freed_bytes (of memory), freed_disk_bytes; with --run also run, the whole id.\n",
	.options = REMOVE_OPTIONS,
	.examples = "  emactl remove run42/net\n"
		    "  emactl remove run42/net --run 3f9c\n"
		    "  emactl export run42/net -o last.safetensors && emactl remove run42/net\n",
	.exits = "  0   removed\n"
		 "  64  no model can have that name\n"
		 "  66  no such model or archived run\n"
		 "  69  the daemon cannot be reached\n"
		 "  75  it did not answer in time\n"
		 "  76  the daemon is too old for --run; nothing was deleted\n"
		 "  77  this user may not use its socket\n",
	.run = remove_run,
};
