/*
 * Asks the daemon for a model's scores. See best.h.
 */
#include "client/emactl/requests/best.h"

#include "client/emactl/requests/fields.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/suggestion.h"

#include <stdio.h>

int best_find(const struct emactl *emactl, struct emad_client *client, const char *model, const char *name, struct best *ret_best)
{
	char *json = NULL;
	int code = ask_scores(client, model, emactl->timeout_ms, &json), status = 0;
	const char *kept, *profile, *fallback;
	json_error_t complaint;
	json_t *answer, *best;

	if (code)
		return output_library_error(emactl, code);
	answer = fields_parse(json, &complaint);
	emad_free(json);
	best = json_object_get(json_object_get(json_object_get(answer, "scores"), name), "best");
	kept = json_string_value(json_object_get(best, "model"));
	profile = json_string_value(json_object_get(best, "profile"));
	fallback = json_string_value(json_object_get(json_object_get(best, "fallback"), "model"));
	if (kept && profile) {
		snprintf(ret_best->model, sizeof(ret_best->model), "%s", kept);
		snprintf(ret_best->profile, sizeof(ret_best->profile), "%s", profile);
	} else if (fallback) {
		status = output_error(emactl, EMAD_ENOVERSION,
		                      "the version of '%s' with the best %s is not on disk; the best one on disk is "
		                      "'%s'. Pass that name instead of using --best",
		                      model, name, fallback);
	} else if (json_is_object(best)) {
		status = output_error(emactl, EMAD_ENOVERSION,
				      "the version of '%s' with the best %s is not on disk, so --best cannot be used",
		                      model, name);
	} else {
		status = output_error(emactl, EMAD_ENOVERSION,
		                      "'%s' has no best %s; %s lists the recorded scores",
		                      model, name, emactl_command(emactl, "scores", model, NULL).quoted);
	}
	json_decref(answer);
	return status;
}
