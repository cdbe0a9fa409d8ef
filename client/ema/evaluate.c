/*
 * The calls of an evaluator: following a run, and opening its best version.
 *
 * The daemon does the waiting for a step, in slices. Between them the watch checks whether training has gone back or
 * has ended, which no request for a later step would show.
 */
#include "client/connection/client.h"
#include "client/connection/error.h"
#include "client/ema/outage.h"
#include "client/runs/run_report.h"
#include "proto/util/lineage.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SLICE_MS = 500, PAUSE_US = 100000 };

/* Belongs to one thread at a time. */
struct emad_watch {
	struct emad_client *client; /* borrowed until emad_watch_close */
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct emad_due due;
	uint64_t ignored_us;     /* when the version was published that EMAD_WATCH_ONLY_NEW ignores; 0: none */
	uint64_t idle_us;        /* the same for the version that the last look found without a trainer */
	struct emad_score taken; /* the version that was opened last; zeros: none */
	struct emad_view *view;  /* owned; of that version, or NULL */
};

struct run_state {
	uint64_t step, published_us; /* of the newest version; zeros: there is none */
	char lineage[LINEAGE_TEXT_BYTES];
	bool has_ended;
	bool is_trained;     /* a trainer has the run, or is expected back after a restart of the daemon */
	bool is_provisional; /* a job has loaded a state, and has not updated it yet */
	bool is_resuming;    /* the run has gone back, and has had no update since */
};

static int state_request(struct emad_client *client, const char *model, struct run_state *ret_state)
{
	json_t *shown, *row;
	size_t i;
	const int code = run_report_request(emad_summary_json, client, model, -1, &shown);

	*ret_state = (struct run_state){
		.step = member_number(shown, "step", 0),
		.published_us = member_number(shown, "last_update_us", 0),
		.has_ended = member_is_true(shown, "closed"),
		.is_trained = json_is_string(json_object_get(shown, "node")),
		.is_provisional = member_is_true(shown, "provisional"),
		.is_resuming = member_is_true(shown, "resuming"),
	};
	(void)snprintf(ret_state->lineage, sizeof(ret_state->lineage), "%s", member_string(shown, "lineage"));
	json_array_foreach(json_object_get(shown, "ranks"), i, row)
	{
		ret_state->is_trained |= member_is_true(row, "attached");
	}
	json_decref(shown);
	return code;
}

int emad_watch_open(struct emad_client *client, const char *model, uint64_t every, unsigned flags,
		    struct emad_watch **ret_watch)
{
	struct emad_watch *watch;
	struct run_state state;
	const int code = state_request(client, model, &state);

	if (code && code != EMAD_ENOMODEL)
		return code;
	if (!ret_watch || (flags & ~(unsigned)EMAD_WATCH_ONLY_NEW))
		return error_set(EMAD_EARGUMENT, "%s", ret_watch ? "unknown flags" : "ret_watch is NULL");
	watch = calloc(1, sizeof(*watch));
	if (!watch)
		return error_set(-ENOMEM, "out of memory");
	watch->client = client;
	snprintf(watch->model, sizeof(watch->model), "%s", model);
	watch->ignored_us = flags & EMAD_WATCH_ONLY_NEW ? state.published_us : 0;
	emad_due_begin(&watch->due, every, UINT64_MAX, 0);
	(void)emad_due_take(&watch->due, 0); /* the initial weights are not due */
	*ret_watch = watch;
	return 0;
}

/* Has the newest version from min_step on written to disk, and opens it. Without room there, it is read in memory. */
static int version_take(struct emad_watch *watch, uint64_t min_step, int timeout_ms)
{
	const struct emad_view_options options = {.timeout_ms = -1};
	char kept[MODEL_NAME_BYTES_MAX + 1];
	struct emad_score version;
	struct emad_view *pin;
	int code = emad_view_open_to_keep(watch->client, watch->model, NULL, min_step, timeout_ms, &pin);

	if (code)
		return code;
	(void)emad_view_score(pin, &version);
	/* The call does not wait for the run's first checkpoint, which would hold up training while the pin is open. */
	version.is_followed = 1;
	code = emad_score_keep(watch->client, watch->model, &version, -1, NULL, kept, sizeof(kept));
	version.is_followed = 0;
	if (!code)
		code = emad_view_open_step(watch->client, kept, NULL, version.step, &options, &watch->view);
	emad_view_close(pin);
	if (code)
		return code;
	/* This call does wait for it. Otherwise a crash during the evaluation could leave the version without a run. */
	(void)emad_score(watch->client, watch->model, &version, -1, NULL);
	watch->taken = version;
	(void)emad_due_take(&watch->due, version.step);
	return 0;
}

/* Returns 0 without a view at the end of the run. */
static int next_once(struct emad_watch *watch, int timeout_ms)
{
	struct run_state state;
	const int code = state_request(watch->client, watch->model, &state);
	const bool is_idle = !state.is_trained && !state.is_provisional;

	if (code)
		return code;
	if (state.published_us == 0 || state.published_us == watch->ignored_us)
		return error_set(EMAD_ENOVERSION, "it has no new version");
	if (state.has_ended)
		return state.published_us == watch->taken.published_us ? 0 : version_take(watch, 0, timeout_ms);
	if (!state.is_provisional && emad_due_see(&watch->due, state.step) && !state.is_resuming)
		emad_due_resume(&watch->due, state.lineage);
	/* The last version of an interrupted run is due. A trainer may push without a connection, so look twice. */
	if (is_idle && watch->idle_us == state.published_us &&
	    (!watch->taken.version || watch->taken.step != state.step))
		watch->due.step = state.step;
	watch->idle_us = is_idle ? state.published_us : 0;
	return version_take(watch, watch->due.step, timeout_ms);
}

int emad_watch_next(struct emad_watch *watch, int timeout_ms, struct emad_view **ret_view)
{
	const int64_t until_ms = wait_deadline(timeout_ms);

	if (!watch || !ret_view)
		return error_set(EMAD_EARGUMENT, "%s is NULL", watch ? "ret_view" : "the watch");
	emad_view_close(watch->view);
	watch->view = NULL;
	for (;;) {
		const int left_ms = wait_left_ms(until_ms);
		const int code = next_once(watch, left_ms < SLICE_MS ? left_ms : SLICE_MS);
		const bool is_early = code == EMAD_ETIMEOUT || code == EMAD_ENOVERSION || code == EMAD_EBUSY;

		if (!code)
			*ret_view = watch->view;
		if (!is_early && !outage_explains(code))
			return code;
		if (wait_left_ms(until_ms) == 0)
			return error_set(EMAD_ETIMEOUT,
					 "'%s' has neither reached step %" PRIu64 " nor ended in %d ms: %s",
					 watch->model, watch->due.step, timeout_ms, emad_error());
		if (code != EMAD_ETIMEOUT)
			usleep(PAUSE_US);
	}
}

int emad_watch_score(struct emad_watch *watch, const char *metric, double value, enum emad_score_order order,
		     struct emad_scored *ret_scored)
{
	struct emad_score score;
	int64_t until_ms = 0;
	int code;

	if (!watch || !watch->view || !metric)
		return error_set(EMAD_EARGUMENT, "a score needs a metric, and a version from emad_watch_next");
	score = watch->taken;
	score.name = metric;
	score.value = value;
	score.order = order;
	code = emad_view_check(watch->view);
	if (!code) {
		do
			code = emad_score(watch->client, watch->model, &score, -1, ret_scored);
		while (outage_retries(code, watch->client->timeout_ms, &until_ms));
	}
	if (code != EMAD_ENOVERSION && code != EMAD_EREVOKED)
		return code;
	if (ret_scored) {
		ret_scored->is_best = 0;
		snprintf(ret_scored->warning, sizeof(ret_scored->warning), "%s", emad_error());
	}
	return 0;
}

void emad_watch_close(struct emad_watch *watch)
{
	if (watch)
		emad_view_close(watch->view);
	free(watch);
}

int emad_view_open_best(struct emad_client *client, const char *model, const char *metric, int timeout_ms,
			struct emad_view **ret_view)
{
	char kept[MODEL_NAME_BYTES_MAX + 1], tried[sizeof(kept)] = "", profile[PROFILE_NAME_BYTES_MAX + 1];
	json_t *report;
	int code;

	if (!metric)
		return error_set(EMAD_EARGUMENT, "metric is NULL");
	/* A better version may replace the best one between the two requests. */
	while ((code = run_report_request(emad_scores_json, client, model, timeout_ms, &report)) == 0) {
		const json_t *best = json_object_get(json_object_get(json_object_get(report, "scores"), metric), "best");

		(void)snprintf(kept, sizeof(kept), "%s", member_string(best, "model"));
		(void)snprintf(profile, sizeof(profile), "%s", member_string(best, "profile"));
		json_decref(report);
		if (!kept[0] || strcmp(kept, tried) == 0)
			return error_set(EMAD_ENOVERSION, "'%s' has no stored best version by '%s'", model, metric);
		code = emad_view_open(client, strcpy(tried, kept), profile, 0, timeout_ms, ret_view);
		if (code != EMAD_ENOVERSION && code != EMAD_ENOMODEL)
			break;
	}
	return code;
}
