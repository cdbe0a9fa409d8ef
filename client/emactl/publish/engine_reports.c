/*
 * Tells the daemon of engines, in a thread of its own. See engine_reports.h.
 */
#include "client/emactl/publish/engine_reports.h"

#include "client/connection/nodes.h"
#include "client/connection/wait.h"
#include "client/emactl/publish/http_post.h"
#include "client/emactl/watch/version_wait.h"

#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { AGAIN_MS = 15000 };

struct report {
	const char *url; /* borrowed */
	char place[300]; /* the url's host and port; the rest of it may hold keys */
	bool has_step;
	uint64_t step;
};

struct engine_reports {
	const struct emactl *emactl;
	struct emad_client *client;
	const char *model;
	pthread_t thread;
	pthread_mutex_t lock; /* of what follows */
	pthread_cond_t changed;
	bool is_changed, is_over;
	unsigned count;
	struct report items[];
};

static int report_send(const struct engine_reports *reports, const struct report *report, struct reason *reason)
{
	struct request request = {.operation = OP_ENGINE};

	request_set(&request, model, text_of(reports->model));
	request_set(&request, engine, text_of(report->place));
	if (report->has_step)
		request_set(&request, step, report->step);
	return client_ask(reports->client, &request, client_deadline(reports->emactl->timeout_ms), NULL, reason);
}

/* Tells the daemon of each engine, until that fails. Called under the lock, which it releases meanwhile. */
static int reports_send(struct engine_reports *reports, struct reason *reason)
{
	int code = 0;

	for (unsigned i = 0; i < reports->count && !code; i++) {
		const struct report report = reports->items[i];

		pthread_mutex_unlock(&reports->lock);
		code = report_send(reports, &report, reason);
		pthread_mutex_lock(&reports->lock);
	}
	return code;
}

static void *reports_run(void *context)
{
	struct engine_reports *reports = context;
	bool is_told = false, is_last = false;

	pthread_mutex_lock(&reports->lock);
	while (!is_last) {
		struct reason reason = {""};
		int64_t deadline;
		int code;

		is_last = reports->is_over;
		reports->is_changed = false;
		code = reports_send(reports, &reason);
		/* A failure only gets a warning, because training and engines go on. */
		if (code && !is_told && !version_wait_passes(code)) {
			output_note(reports->emactl,
				    "warning: publishing continues, but the daemon will not list all inference "
				    "engines: %s",
				    reason.text);
			is_told = true;
		}
		deadline = wait_deadline(AGAIN_MS);
		while (!reports->is_changed && !reports->is_over &&
		       wait_condition(&reports->changed, &reports->lock, deadline) != -ETIMEDOUT)
			;
	}
	pthread_mutex_unlock(&reports->lock);
	return NULL;
}

int engine_reports_start(const struct emactl *emactl, struct emad_client *client, const char *model,
                         struct engine_reports **ret_reports)
{
	const unsigned count = emactl->repeated_count;
	struct engine_reports *reports = calloc(1, sizeof(*reports) + count * sizeof(reports->items[0]));
	int code = 0;

	if (!reports)
		return -ENOMEM;
	reports->emactl = emactl;
	reports->client = client_first_node(client);
	reports->model = model;
	reports->count = count;
	pthread_mutex_init(&reports->lock, NULL);
	wait_condition_init(&reports->changed);
	for (unsigned i = 0; i < count && !code; i++) {
		struct report *report = &reports->items[i];
		struct http_url url;

		report->url = emactl->repeated[i];
		code = http_url_parse(report->url, &url, NULL);
		snprintf(report->place, sizeof(report->place), strchr(url.host, ':') ? "[%s]:%s" : "%s:%s", url.host, url.port);
	}
	if (!code)
		code = -pthread_create(&reports->thread, NULL, reports_run, reports);
	if (code)
		free(reports);
	else
		*ret_reports = reports;
	return code;
}

void engine_reports_note(struct engine_reports *reports, const char *url, uint64_t step)
{
	pthread_mutex_lock(&reports->lock);
	for (unsigned i = 0; i < reports->count; i++) {
		if (strcmp(reports->items[i].url, url) == 0) {
			reports->items[i].has_step = true;
			reports->items[i].step = step;
		}
	}
	reports->is_changed = true;
	pthread_cond_signal(&reports->changed);
	pthread_mutex_unlock(&reports->lock);
}

void engine_reports_stop(struct engine_reports *reports)
{
	if (!reports)
		return;
	pthread_mutex_lock(&reports->lock);
	reports->is_over = true;
	pthread_cond_signal(&reports->changed);
	pthread_mutex_unlock(&reports->lock);
	pthread_join(reports->thread, NULL);
	pthread_cond_destroy(&reports->changed);
	pthread_mutex_destroy(&reports->lock);
	free(reports);
}
