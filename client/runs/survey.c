/*
 * See survey.h.
 */
#include "client/runs/survey.h"

#include "client/connection/reports.h"
#include "client/connection/route.h"
#include "client/connection/wait.h"
#include "proto/util/lineage.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { REPEAT_MS = 500, END_TIMEOUT_MS = 1000 }; /* A daemon's keepalive= is at least a second. */

static struct emad_client *node_of(const struct surveyor *surveyor, uint32_t index)
{
	return surveyor->client->node_count > 0 ? surveyor->client->nodes[index] : surveyor->client;
}

static struct request request_of(const struct surveyor *surveyor, const struct emad_client *node, bool goes_on)
{
	struct request request = {.operation = OP_BACKLOG};

	request_set(&request, model, text_of(surveyor->model));
	request_set(&request, client, node->id);
	request_set(&request, lease, (uint64_t)(uintptr_t)surveyor); /* It need only differ within the client. */
	request_set(&request, keep, goes_on);
	return request;
}

static void link_drop(struct surveyor *surveyor)
{
	if (surveyor->link)
		link_close(surveyor->link);
	surveyor->link = NULL;
}

/* The neighbour's job has ended, and another daemon serves the run from now on. The versions must go on waiting. */
static void neighbour_leave(struct surveyor *surveyor)
{
	struct request request = request_of(surveyor, surveyor->client, false);
	const struct client_message message = {.request = &request, .link = surveyor->link};
	struct client_answer answer;

	request_set(&request, wait, true);
	if (client_exchange_on(surveyor->client, -1, &message, client_deadline(END_TIMEOUT_MS), &answer,
			       &(struct reason){""}) == 0)
		client_answer_finish(&answer);
	link_drop(surveyor);
}

/* A backlog ends with its connection, so the link to a neighbour stays open for as long as that daemon has the run. */
static int exchange(struct surveyor *surveyor, struct emad_client *node, const struct request *request,
		    struct client_answer *ret_answer, struct reason *reason)
{
	const int64_t deadline_ms = client_deadline(client_timeout(node, -1));
	struct client_message message = {.request = request};
	struct neighbour neighbour;
	const bool is_routed = node == surveyor->client && route_find(node, request, &neighbour) == ROUTE_NEIGHBOUR;
	int code = 0;

	if (surveyor->link && (!is_routed || neighbour.pid != surveyor->link_pid))
		neighbour_leave(surveyor);
	if (!is_routed)
		return client_ask(node, request, deadline_ms, ret_answer, reason);
	surveyor->link_pid = neighbour.pid;
	if (!surveyor->link)
		code = route_open(node, &neighbour, &surveyor->link, reason);
	message.link = surveyor->link;
	if (!code)
		code = client_exchange_on(node, -1, &message, deadline_ms, ret_answer, reason);
	if (!code && (code = client_answer_code(ret_answer, reason)) != 0)
		client_answer_finish(ret_answer);
	return code;
}

static int node_ask(struct surveyor *surveyor, uint32_t index, uint64_t first_step, json_t **ret_answer,
		    struct reason *reason)
{
	struct emad_client *node = node_of(surveyor, index);
	struct request request = request_of(surveyor, node, true);
	struct client_answer answer;
	char *text;
	int code;

	request_set(&request, stride, surveyor->every);
	request_set(&request, step, surveyor->until);
	request_set(&request, min_step, first_step);
	request_set(&request, published_us, surveyor->since_us);
	request_set(&request, lineage, text_of(member_string(json_array_get(surveyor->answers, index), "lineage")));
	code = exchange(surveyor, node, &request, &answer, reason);
	if (code)
		return code;
	text = strndup(answer.body_bytes ? (const char *)answer.body : "", answer.body_bytes);
	client_answer_finish(&answer);
	code = text ? run_report_parse(text, ret_answer, reason) : -ENOMEM;
	free(text);
	return code;
}

static bool rows_have(const json_t *rows, const json_t *row)
{
	for (size_t i = 0; i < json_array_size(rows); i++)
		if (json_equal(json_array_get(json_array_get(rows, i), 0), json_array_get(row, 0)))
			return true;
	return false;
}

static void answer_join(struct survey *survey, json_t *answer, bool is_first)
{
	const uint64_t step = member_number(answer, "step", NO_STEP),
		       first_step = member_number(answer, "first_step", 0);
	json_t *rows = json_object_get(answer, "waiting");

	if (is_first) {
		survey->waiting = json_incref(rows);
		survey->abandoned = json_incref(json_object_get(answer, "abandoned"));
		(void)snprintf(survey->profile, sizeof(survey->profile), "%s", member_string(answer, "profile"));
	}
	for (size_t i = json_array_size(survey->waiting); !is_first && i-- > 0;)
		if (!rows_have(rows, json_array_get(survey->waiting, i)))
			(void)json_array_remove(survey->waiting, i);
	if (is_first || step == NO_STEP || (survey->step != NO_STEP && step < survey->step))
		survey->step = step;
	survey->first_step = first_step < survey->first_step ? first_step : survey->first_step;
	survey->is_busy |= member_is_true(answer, "busy");
	survey->has_trainer |= member_is_true(answer, "trainer");
}

void survey_finish(struct survey *survey)
{
	json_decref(survey->waiting);
	json_decref(survey->abandoned);
}

int survey_take(struct surveyor *surveyor, uint64_t first_step, struct survey *survey, struct reason *reason)
{
	struct survey joined = {.first_step = first_step};
	json_t *answers = json_array();
	int code = answers ? client_check(surveyor->client, reason) : -ENOMEM;

	if (code) {
		json_decref(answers);
		return code;
	}
	pthread_mutex_lock(&surveyor->lock);
	for (uint32_t i = 0; !code && (i == 0 || i < surveyor->client->node_count); i++) {
		json_t *answer, *before = json_array_get(surveyor->answers, i);

		code = node_ask(surveyor, i, first_step, &answer, reason);
		if (code)
			break;
		answer_join(&joined, answer, i == 0);
		/* A run that is away for a while is compared with what it was before. */
		if (json_array_append(answers, before && !json_object_get(answer, "lineage") ? before : answer) != 0)
			code = -ENOMEM;
		json_decref(answer);
	}
	survey_finish(code ? &joined : survey);
	json_decref(code ? answers : surveyor->answers);
	if (!code) {
		surveyor->answers = answers;
		surveyor->first_step = joined.first_step;
		surveyor->repeat_ms = wait_deadline(REPEAT_MS);
		*survey = joined;
	}
	pthread_mutex_unlock(&surveyor->lock);
	return code;
}

static void *repeat(void *context)
{
	struct surveyor *surveyor = context;

	pthread_mutex_lock(&surveyor->lock);
	while (!surveyor->is_ending) {
		if (wait_left_ms(surveyor->repeat_ms) > 0) {
			(void)wait_condition(&surveyor->ends, &surveyor->lock, surveyor->repeat_ms);
			continue;
		}
		/* The evaluator's own next request reports a failure that lasts. */
		for (uint32_t i = 0; i < json_array_size(surveyor->answers); i++) {
			json_t *answer;

			if (node_ask(surveyor, i, surveyor->first_step, &answer, &(struct reason){""}) == 0)
				json_decref(answer);
		}
		surveyor->repeat_ms = wait_deadline(REPEAT_MS);
	}
	pthread_mutex_unlock(&surveyor->lock);
	return NULL;
}

int surveyor_start(struct surveyor *surveyor)
{
	int code = wait_condition_init(&surveyor->ends);

	if (code)
		return code;
	pthread_mutex_init(&surveyor->lock, NULL);
	code = wait_thread_start(&surveyor->thread, "emad-backlog", repeat, surveyor);
	if (code)
		pthread_cond_destroy(&surveyor->ends);
	else
		surveyor->process = getpid();
	return code;
}

void surveyor_finish(struct surveyor *surveyor)
{
	/* A forked child has neither the thread nor the connections. */
	if (surveyor->process != getpid())
		return;
	pthread_mutex_lock(&surveyor->lock);
	surveyor->is_ending = true;
	pthread_cond_signal(&surveyor->ends);
	pthread_mutex_unlock(&surveyor->lock);
	pthread_join(surveyor->thread, NULL);
	pthread_cond_destroy(&surveyor->ends);
	pthread_mutex_destroy(&surveyor->lock);
	for (uint32_t i = 0; surveyor->answers && (i == 0 || i < surveyor->client->node_count); i++) {
		struct emad_client *node = node_of(surveyor, i);
		const struct request request = request_of(surveyor, node, false);

		(void)client_ask(node, &request, client_deadline(END_TIMEOUT_MS), NULL, &(struct reason){""});
	}
	link_drop(surveyor);
	json_decref(surveyor->answers);
}
