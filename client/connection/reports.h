/*
 * Gives libemad's own code the daemon's reports as Jansson's trees, which the caller releases with json_decref.
 */
#pragma once

#include "client/emad.h"
#include "proto/format/json_member.h"
#include "proto/wire/status.h"

/* Returns 0, STATUS_EPROTOCOL or -ENOMEM. */
int run_report_parse(const char *text, json_t **ret_report, struct reason *reason);

/* Works like emad_list_json, but if the model is in memory, the list has only its row. */
int run_row_json(struct emad_client *client, const char *model, int timeout_ms, char **ret_json);

/* One of run_row_json, emad_summary_json, emad_scores_json and emad_runs_json. */
typedef int run_report_call(struct emad_client *client, const char *model, int timeout_ms, char **ret_json);

/* These two leave a failure in emad_error(), and set *ret_report to NULL then. */
int run_report_request(run_report_call *call, struct emad_client *client, const char *model, int timeout_ms,
		       json_t **ret_report);
int run_list_request(struct emad_client *client, int timeout_ms, json_t **ret_list);

/* Returns a model's row, which is borrowed from the list, or NULL. */
static inline json_t *run_list_row(const json_t *list, const char *model)
{
	return array_find(json_object_get(list, "models"), "model", model);
}
