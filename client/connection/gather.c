/*
 * See gather.h.
 */
#include "client/connection/gather.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/connection/batch_job.h"
#include "client/connection/node_daemon.h"
#include "client/connection/wait.h"
#include "proto/format/json_read.h"

/* A trainer lists the models when it starts, and must not wait long for another job's daemon. */
enum { ROW_TIMEOUT_MS = 3000 };

static const char LIST_HEAD_TEXT[] = "{\"models\":[";

struct gathering {
	struct emad_client *client;
	char **json;
	const struct request *request;
	char linked[RUNTIME_DIR_BYTES]; /* from node_daemon_follow */
	int64_t deadline_ms;
	struct reason *reason;
};

static bool row_is_of(struct json_read row, const char *model)
{
	char key[8], name[MODEL_NAME_BYTES_MAX + 1];

	for (char mark = '{'; json_read_take(&row, mark); mark = ',') {
		if (json_read_word(&row, key, sizeof(key), NULL) != 0 || !json_read_take(&row, ':'))
			return false;
		if (strcmp(key, "model") == 0)
			return json_read_word(&row, name, sizeof(name), NULL) == 0 && strcmp(name, model) == 0;
		if (json_read_skip(&row, NULL) != 0)
			return false;
	}
	return false;
}

/* The text of a model's row in a list. If there is none, it is the empty text where the rows begin; NULL: no list. */
static struct text row_find(const char *list, size_t bytes, const char *model)
{
	const size_t head_bytes = strlen(LIST_HEAD_TEXT);
	struct json_read reader;

	if (bytes <= head_bytes || memcmp(list, LIST_HEAD_TEXT, head_bytes) != 0)
		return (struct text){.bytes = NULL};
	reader = (struct json_read){.begin = list, .at = list + head_bytes, .end = list + bytes};
	do {
		const struct json_read row = reader;

		if (json_read_skip(&reader, NULL) == 0 && row_is_of(row, model))
			return (struct text){.bytes = row.at, .count = (uint32_t)(reader.at - row.at)};
	} while (json_read_take(&reader, ','));
	return (struct text){.bytes = list + head_bytes};
}

static int row_replace(char **json, const char *model, struct text live, const char *job)
{
	const struct text old = row_find(*json, strlen(*json), model);
	char *changed;

	if (!old.bytes || live.count == 0)
		return 0;
	/* The names of jobs' directories have no characters that JSON escapes. */
	if (asprintf(&changed, "%.*s%.*s,\"job\":\"%s\"}%s%s", (int)(old.bytes - *json), *json, (int)live.count - 1,
		     live.bytes, job, old.count == 0 && *old.bytes != ']' ? "," : "", old.bytes + old.count) < 0)
		return -ENOMEM;
	free(*json);
	*json = changed;
	return 0;
}

static int row_gather(void *context, const char *model)
{
	const struct gathering *gathering = context;
	struct request request = {.operation = OP_LIST};
	const struct client_message message = {.request = &request};
	struct client_answer answer;
	struct neighbour neighbour;
	int code;

	request_set(&request, model, text_of(model));
	if (route_find(gathering->client, &request, &neighbour) != ROUTE_NEIGHBOUR ||
	    client_exchange_with(gathering->client, &neighbour, &message, wait_deadline(ROW_TIMEOUT_MS), &answer,
				 NULL) != 0)
		return 0;
	code = row_replace(gathering->json, model, row_find((const char *)answer.body, answer.body_bytes, model),
			   neighbour.job);
	client_answer_finish(&answer);
	return code;
}

int gather_list(struct emad_client *client, char **json)
{
	struct gathering gathering = {.client = client, .json = json};

	return client->address->runtime_dir[0]
		       ? neighbours_visit_models(client->address->runtime_dir, row_gather, &gathering)
		       : 0;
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
