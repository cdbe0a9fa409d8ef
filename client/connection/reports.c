/*
 * See reports.h.
 */
#include "client/connection/reports.h"

#include "client/connection/client.h"
#include "client/connection/error.h"
#include "proto/format/json_text.h"

#include <stdlib.h>

int run_report_parse(const char *text, json_t **ret_report, struct reason *reason)
{
	const int code = json_text_parse(text, strlen(text), ret_report, NULL);

	return code == STATUS_EARGUMENT ? reason_set(reason, STATUS_EPROTOCOL, "the daemon's report is not JSON")
					: code;
}

int run_row_json(struct emad_client *client, const char *model, int timeout_ms, char **ret_json)
{
	struct request request = {.operation = OP_LIST};
	struct reason reason = {""};

	return error_report(client_model_json(client, &request, model, timeout_ms, ret_json, &reason), &reason);
}

/* Takes the result of a public call, and frees its text. */
static int report_take(int code, char *text, json_t **ret_report)
{
	struct reason reason = {""};

	*ret_report = NULL;
	if (code)
		return code;
	code = run_report_parse(text, ret_report, &reason);
	free(text);
	return error_report(code, &reason);
}

int run_report_request(run_report_call *call, struct emad_client *client, const char *model, int timeout_ms,
		       json_t **ret_report)
{
	char *text = NULL;
	const int code = call(client, model, timeout_ms, &text);

	return report_take(code, text, ret_report);
}

int run_list_request(struct emad_client *client, int timeout_ms, json_t **ret_list)
{
	char *text = NULL;
	const int code = emad_list_json(client, timeout_ms, &text);

	return report_take(code, text, ret_list);
}
