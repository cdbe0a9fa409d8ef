/*
 * Connects to the daemon, and asks it for JSON. See ask.h.
 */
#include "client/emactl/requests/ask.h"

#include "client/connection/client.h"
#include "client/connection/own_daemon.h"
#include "client/connection/state_directory.h"
#include "proto/system/user_settings.h"

#include <string.h>

int ask_open(const struct emactl *emactl, struct emad_client **ret_client)
{
	char former[PATH_MAX];
	struct own_daemon own;
	int code = 0;

	/* Where nothing says where the user's own daemon would be, the call says what to set. */
	if (!daemon_url_named(emactl->url) && (own_daemon_find(&own, NULL) != 0 || state_directory_exists(&own, NULL) > 0 ||
	                                       user_state_dir_former(own.state_dir, former)))
		code = emad_daemon_start(emactl->is_timeout_given ? emactl->connect_ms : -1);
	if (!code)
		code = emad_client_open(emactl->url, emactl->connect_ms, ret_client);
	if (!code && emactl->timeout_ms < 0)
		client_be_patient(*ret_client, EMACTL_PATIENCE_MS);
	return code;
}

int ask_connect(const struct emactl *emactl, struct emad_client **ret_client)
{
	const int code = ask_open(emactl, ret_client);

	return code ? output_library_error(emactl, code) : 0;
}

/* Connects, asks one of the two questions, and parses the answer. */
static int answer_get(const struct emactl *emactl, ask_question *question, ask_model_question *about, const char *model,
                      json_t **ret_answer)
{
	struct emad_client *client;
	json_error_t complaint;
	char *json = NULL;
	int status = ask_connect(emactl, &client), code;

	if (status)
		return status;
	code = question ? question(client, emactl->timeout_ms, &json) : about(client, model, emactl->timeout_ms, &json);
	status = code ? output_library_error(emactl, code) : 0;
	emad_client_close(client);
	if (status)
		return status;
	*ret_answer = fields_parse(json, &complaint);
	emad_free(json);
	return *ret_answer ? 0 : output_error(emactl, EMAD_EPROTOCOL, "the daemon's answer is not the JSON that was expected: %s",
	                                      complaint.text);
}

int ask_json(const struct emactl *emactl, ask_question *question, json_t **ret_answer)
{
	return answer_get(emactl, question, NULL, NULL, ret_answer);
}

int ask_model_json(const struct emactl *emactl, ask_model_question *question, const char *model, json_t **ret_answer)
{
	return answer_get(emactl, NULL, question, model, ret_answer);
}

json_t *ask_model_row(const struct emactl *emactl, struct emad_client *client, const char *model)
{
	json_t *answer = NULL, *row, *found = NULL;
	json_error_t complaint;
	char *json = NULL;
	size_t i;

	if (emad_list_json(client, emactl->timeout_ms, &json) == 0)
		answer = fields_parse(json, &complaint);
	emad_free(json);
	json_array_foreach(json_object_get(answer, "models"), i, row) {
		const char *name = json_string_value(json_object_get(row, "model"));

		if (name && strcmp(name, model) == 0)
			found = json_incref(row);
	}
	json_decref(answer);
	return found;
}
