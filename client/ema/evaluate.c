/*
 * The calls of an evaluator: following a run, and opening its best version.
 */
#include "client/connection/client.h"
#include "client/connection/error.h"
#include "client/connection/reports.h"
#include "client/connection/wait.h"
#include "client/runs/best_score.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { PAUSE_US = 100000 };

/* Belongs to one thread at a time. */
struct emad_watch {
	struct emad_client *client; /* borrowed until emad_watch_close */
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct emad_follow follow;
	struct emad_backlog *backlog; /* owned; NULL: without EMAD_WATCH_ALL */
	bool is_over;                 /* The one version of MODEL@STEP has been taken. */
	bool awaits_new;              /* The name has had no version since follow.since_us. */
	struct emad_score taken;      /* the version that was opened last; zeros: none */
	struct emad_view *view;       /* owned; of that version, or NULL */
};

int emad_watch_open(struct emad_client *client, const char *model, uint64_t every, unsigned flags,
		    struct emad_watch **ret_watch)
{
	struct emad_follow follow = {.flags = EMAD_FOLLOW_TAKES_LAST | EMAD_FOLLOW_UNTIL_END | EMAD_FOLLOW_TO_KEEP};
	struct emad_watch *watch;
	struct emad_daemon daemon;
	int code = emad_hello(client, -1, &daemon);

	if (code == 0)
		code = emad_follow_begin(&follow, client, model, every, UINT64_MAX);
	if (code && code != EMAD_ENOVERSION)
		return code;
	if (!ret_watch || (flags & ~(unsigned)(EMAD_WATCH_ONLY_NEW | EMAD_WATCH_ALL)))
		return error_set(EMAD_EARGUMENT, "%s", ret_watch ? "unknown flags" : "ret_watch is NULL");
	watch = malloc(sizeof(*watch));
	if (!watch)
		return error_set(-ENOMEM, "out of memory");
	*watch = (struct emad_watch){
		.client = client, .follow = follow, .awaits_new = !code && flags & EMAD_WATCH_ONLY_NEW};
	(void)snprintf(watch->model, sizeof(watch->model), "%s", model);
	watch->follow.since_us = watch->awaits_new ? follow.news_us + 1 : 0;
	/* MODEL@STEP has no backlog, because there is only that version. */
	if (flags & EMAD_WATCH_ALL && follow.due.until == UINT64_MAX &&
	    (code = emad_backlog_open(&watch->follow, client, model, every, UINT64_MAX, &watch->backlog)) != 0) {
		free(watch);
		return code;
	}
	*ret_watch = watch;
	return 0;
}

struct emad_backlog *emad_watch_backlog(struct emad_watch *watch)
{
	return watch ? watch->backlog : NULL;
}

/* Has a version written to disk, opens it there, and closes `pin`. Without room on disk, it is read in memory. */
static int version_take(struct emad_watch *watch, struct emad_view *pin)
{
	const struct emad_view_options options = {.timeout_ms = -1};
	char kept[MODEL_NAME_BYTES_MAX + 1];
	struct emad_score version;
	int code;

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
	watch->is_over = !emad_follow_take(&watch->follow, version.step, version.published_us);
	return 0;
}

/* Waits for one slice of time. Returns 0 without a view at the end of the run. */
static int next_once(struct emad_watch *watch, int timeout_ms)
{
	struct emad_follow *follow = &watch->follow;
	struct emad_view *pin;
	int code = 0;

	if (watch->is_over)
		return 0;
	if (watch->awaits_new)
		code = emad_follow_begin(follow, watch->client, watch->model, follow->due.every, UINT64_MAX);
	watch->awaits_new = code != 0;
	if (code) {
		(void)usleep(timeout_ms > 0 ? PAUSE_US : 0);
		return code;
	}
	code = watch->backlog ? emad_backlog_next(watch->backlog, NULL, timeout_ms, &pin)
			      : emad_follow_next(follow, watch->client, watch->model, NULL, timeout_ms, &pin);
	return code == 0 ? version_take(watch, pin) : follow->news == EMAD_FOLLOW_FINISHED ? 0 : code;
}

int emad_watch_next(struct emad_watch *watch, int timeout_ms, struct emad_view **ret_view)
{
	const int64_t until_ms = wait_deadline(timeout_ms);

	if (!watch || !ret_view)
		return error_set(EMAD_EARGUMENT, "%s is NULL", watch ? "ret_view" : "the watch");
	emad_view_close(watch->view);
	watch->view = NULL;
	for (;;) {
		const uint64_t due_step = watch->follow.due.step;
		const int code = next_once(watch, wait_left_ms(until_ms));
		const bool is_early = code == EMAD_ETIMEOUT || code == EMAD_ENOVERSION || code == EMAD_EBUSY;

		if (!code)
			*ret_view = watch->view;
		if (!is_early && !outage_explains(code))
			return code;
		/* A last version that has just become due is taken, even if the time is over. */
		const bool has_last = watch->follow.end == EMAD_END_CERTAIN && watch->follow.due.step != due_step;

		if (!has_last && !wait_between(until_ms))
			return error_set(EMAD_ETIMEOUT,
					 "'%s' has neither reached step %" PRIu64 " nor ended in %d ms: %s",
					 watch->model, watch->follow.due.step, timeout_ms, emad_error());
	}
}

int emad_watch_score(struct emad_watch *watch, const char *metric, double value, enum emad_score_order order,
		     struct emad_scored *ret_scored)
{
	struct emad_score score;
	struct emad_outage outage = {0};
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
		while (outage_waits(watch->client, &outage, &code));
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
	if (!watch)
		return;
	emad_view_close(watch->view);
	emad_backlog_close(watch->backlog);
	free(watch);
}

int emad_view_open_best(struct emad_client *client, const char *model, const char *metric, int timeout_ms,
			struct emad_view **ret_view)
{
	const struct best_request request = {.model = model, .metric = metric};
	char tried[MODEL_NAME_BYTES_MAX + 1] = "";
	struct reason reason;
	struct best best;
	json_t *report;
	int code;

	if (!metric)
		return error_set(EMAD_EARGUMENT, "metric is NULL");
	/* A better version may replace the best one between the two requests. */
	while ((code = run_report_request(emad_scores_json, client, model, timeout_ms, &report)) == 0) {
		code = best_score_find(report, &request, &best, &reason);
		json_decref(report);
		if (code)
			return error_report(code, &reason);
		if (strcmp(best.model, tried) == 0)
			return error_set(EMAD_ENOVERSION, "'%s' has no stored best version by '%s'", model, metric);
		code = emad_view_open(client, strcpy(tried, best.model), best.profile, 0, timeout_ms, ret_view);
		if (code != EMAD_ENOVERSION && code != EMAD_ENOMODEL)
			break;
	}
	return code;
}
