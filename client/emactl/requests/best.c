/*
 * Asks the daemon for a model's scores. See best.h.
 */
#include "client/emactl/requests/best.h"

#include "client/emactl/requests/fields.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/suggestion.h"

#include <stdio.h>
#include <string.h>

void best_note_abandoned(const struct emactl *emactl, const json_t *report, const char *model, const char *metric)
{
	const json_t *score = best_score_abandoned(report, metric);
	const char *run = json_string_value(json_object_get(score, "run")), *archived = strstr(model, "@run-");
	const struct suggestion export = {.options = {{"--run", run}, {"--best", metric}, {"-o", "abandoned.safetensors"}}};
	const char *directory = json_string_value(json_object_get(score, "state_dir"));
	char name[MODEL_NAME_BYTES_MAX + 1], way[sizeof(struct command_line)];

	if (!run)
		return;
	snprintf(name, sizeof(name), "%.*s", archived ? (int)(archived - model) : MODEL_NAME_BYTES_MAX, model);
	if (directory)
		snprintf(way, sizeof(way), "A daemon on %s has that version as run %s", directory, run);
	else
		snprintf(way, sizeof(way), "%s writes that version", emactl_command(emactl, "export", name, &export).quoted);
	output_note(emactl, "A resume or rollback has abandoned a better %s: %s at step %" JSON_INTEGER_FORMAT ". %s.",
		    json_string_value(json_object_get(score, "name")),
		    format_real(json_number_value(json_object_get(score, "value")), 6).text,
		    json_integer_value(json_object_get(score, "step")), way);
}

int best_find(const struct emactl *emactl, struct emad_client *client, const struct best_request *request, struct best *ret_best)
{
	char *json = NULL;
	int code = ask_scores(client, request->model, emactl->timeout_ms, &json);
	struct reason reason;
	json_error_t complaint;
	json_t *answer;

	if (code)
		return output_library_error(emactl, code);
	answer = fields_parse(json, &complaint);
	emad_free(json);
	best_note_abandoned(emactl, answer, request->model, request->metric);
	code = best_score_find(answer, request, ret_best, &reason);
	json_decref(answer);
	if (code == EMAD_ENOVERSION)
		return output_error(emactl, code, "%s; %s lists the recorded scores", reason.text,
				    emactl_command(emactl, "scores", request->model, NULL).quoted);
	return code ? output_error(emactl, code, "--best: %s", reason.text) : 0;
}
