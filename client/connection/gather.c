/*
 * See gather.h.
 */
#include "client/connection/gather.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "client/connection/batch_job.h"
#include "client/connection/node_daemon.h"
#include "client/connection/wait.h"
#include "proto/format/json_member.h"
#include "proto/format/json_text.h"

/* A trainer lists the models when it starts, and must not wait long for another job's daemon. */
enum { ROW_TIMEOUT_MS = 3000 };

struct gathering {
	struct emad_client *client;
	const char *json;
	json_t *list; /* owned; `json` with the neighbours' rows, or NULL before the first of them */
	const struct request *request;
	char linked[RUNTIME_DIR_BYTES]; /* from node_daemon_follow */
	int64_t deadline_ms;
	struct reason *reason;
};

/* Puts a neighbour's row of a model in the place of this daemon's, or else first. */
static int row_replace(struct gathering *gathering, const char *model, json_t *live, const char *job)
{
	json_t *rows, *old;

	if (!gathering->list && json_text_parse_optional(gathering->json, &gathering->list) != 0)
		return -ENOMEM;
	rows = json_object_get(gathering->list, "models");
	old = array_find(rows, "model", model);
	if (json_object_set_new(live, "job", json_string(job)) != 0)
		return -ENOMEM;
	if (old)
		return json_object_clear(old) || json_object_update(old, live) ? -ENOMEM : 0;
	return rows && json_array_insert(rows, 0, live) ? -ENOMEM : 0;
}

static int row_gather(void *context, const char *model)
{
	struct gathering *gathering = context;
	struct request request = {.operation = OP_LIST};
	const struct client_message message = {.request = &request};
	struct client_answer answer;
	struct neighbour neighbour;
	json_t *list = NULL, *live;
	int code;

	request_set(&request, model, text_of(model));
	if (route_find(gathering->client, &request, &neighbour) != ROUTE_NEIGHBOUR ||
	    client_exchange_with(gathering->client, &neighbour, &message, wait_deadline(ROW_TIMEOUT_MS), &answer,
				 NULL) != 0)
		return 0;
	code = json_text_parse((const char *)answer.body, answer.body_bytes, &list, NULL);
	live = array_find(json_object_get(list, "models"), "model", model);
	if (live)
		code = row_replace(gathering, model, live, neighbour.job);
	json_decref(list);
	client_answer_finish(&answer);
	return code == -ENOMEM ? code : 0;
}

int gather_list(struct emad_client *client, char **json)
{
	struct gathering gathering = {.client = client, .json = *json};
	const char *runtime_dir = client->address->runtime_dir;
	int code = runtime_dir[0] ? neighbours_visit_models(runtime_dir, row_gather, &gathering) : 0;
	char *text = code ? NULL : json_text(gathering.list);

	if (text) {
		free(*json);
		*json = text;
	} else if (code == 0 && gathering.list) {
		code = -ENOMEM;
	}
	json_decref(gathering.list);
	return code;
}

static int checkpoint_ask(const struct gathering *gathering, const struct neighbour *neighbour)
{
	const struct client_message message = {.request = gathering->request};
	struct client_answer answer;
	int code = client_exchange_with(gathering->client, neighbour, &message, gathering->deadline_ms, &answer,
					gathering->reason);

	if (code)
		return code == STATUS_EAWAY ? 0 : code;
	code = client_answer_code(&answer, gathering->reason);
	client_answer_finish(&answer);
	return code;
}

static int checkpoint_gather(void *context, const struct neighbour *neighbour)
{
	const struct gathering *gathering = context;
	const char *own = gathering->client->address->runtime_dir;
	const size_t bytes = strlen(own);

	/* The user's directory contains "/job-17", and "job-17.0" is a step of that. */
	if (strncmp(neighbour->runtime_dir, own, bytes) != 0 || strspn(neighbour->runtime_dir + bytes, "/.") == 0 ||
	    batch_job_is_suspended(neighbour->pid))
		return 0;
	return checkpoint_ask(gathering, neighbour);
}

static int linked_checkpoint_gather(void *context, const struct neighbour *neighbour)
{
	const struct gathering *gathering = context;

	return strcmp(neighbour->runtime_dir, gathering->linked) == 0 ? checkpoint_ask(gathering, neighbour) : 0;
}

int gather_checkpoints(struct emad_client *client, const struct request *request, int64_t deadline_ms,
		       struct reason *reason)
{
	struct gathering gathering = {
		.client = client, .request = request, .deadline_ms = deadline_ms, .reason = reason};
	const char *own = client->address->runtime_dir;
	int code;

	if (!own[0])
		return 0;
	code = neighbours_visit(own, checkpoint_gather, &gathering);
	if (code == 0 && node_daemon_follow(own, gathering.linked))
		code = neighbours_visit(gathering.linked, linked_checkpoint_gather, &gathering);
	return code;
}

void gather_handover(struct emad_client *client, const char *model, int64_t deadline_ms)
{
	struct request request = {.operation = OP_CHECKPOINT};
	const struct gathering gathering = {.client = client, .request = &request, .deadline_ms = deadline_ms};
	struct neighbour neighbour;

	request_set(&request, model, text_of(model));
	if (route_find(client, &request, &neighbour) == ROUTE_NEIGHBOUR)
		(void)checkpoint_ask(&gathering, &neighbour);
}
