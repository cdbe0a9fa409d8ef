/*
 * The one loop of all evaluators and publishers. See emad_follow_next in emad.h.
 *
 * The daemon does the waiting for a step, in slices. Between them the run is checked for what no request for a later
 * step would show: that training has gone back, or has ended.
 */
#include "client/connection/client.h"
#include "client/connection/error.h"
#include "client/connection/nodes.h"
#include "client/connection/reports.h"
#include "client/runs/run_name.h"
#include "proto/util/lineage.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SLICE_MS = 3000, SHORT_SLICE_MS = 500 };

/* Holds what is true of a run on all daemons of a client together. */
struct run {
	bool exists; /* Every daemon lists it. */
	bool is_new; /* Besides, every daemon has a version that is not older than since_us. */
	bool is_attached, is_in_memory, is_provisional, is_closed, is_interrupted, is_uneven;
	uint64_t step, published_us, final_step; /* the lowest of all daemons */
	uint64_t missed_step;                    /* the highest */
};

static uint64_t lower(uint64_t one, uint64_t other)
{
	return one < other ? one : other;
}

static void row_add(struct run *run, const json_t *row, uint64_t since_us)
{
	const uint64_t step = member_number(row, "step", NO_STEP), missed_step = member_number(row, "missed_step", 0);

	run->exists &= row != NULL;
	run->is_new &= step != NO_STEP && member_number(row, "last_update_us", 0) >= since_us;
	run->is_attached |= member_number(row, "ranks_attached", 0) > 0 || member_string(row, "node")[0];
	run->is_in_memory |= strcmp(member_string(row, "state"), "memory") == 0;
	run->is_provisional |= member_is_true(row, "provisional");
	run->is_closed &= member_is_true(row, "closed");
	run->is_interrupted |= json_is_false(json_object_get(row, "closed")) && !member_is_true(row, "finished");
	run->is_uneven |= run->step != NO_STEP && run->step != step;
	run->step = lower(run->step, step);
	run->published_us = lower(run->published_us, member_number(row, "last_update_us", 0));
	run->final_step = lower(run->final_step, member_number(row, "final_step", 0));
	run->missed_step = missed_step > run->missed_step ? missed_step : run->missed_step;
}

/* If a node has refused the last step, the others' rows are of a later version than the one that readers get. */
static void common_version_take(struct emad_client *client, const char *model, struct run *run)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = -1, .tensors = none};
	struct emad_view_info info;
	struct emad_view *view = NULL;

	if (emad_view_open_step(client, model, NULL, run->step, &options, &view) == 0 &&
	    emad_view_facts(view, &info) == 0)
		run->published_us = info.published_us;
	emad_view_close(view);
}

/* Requests the run's row from each daemon. A daemon that does not answer counts as one without the run. */
static struct run run_request(const struct emad_follow *follow, struct emad_client *client, const char *model)
{
	struct run run = {.exists = true, .is_new = true, .is_closed = true};

	run.step = run.published_us = run.final_step = UINT64_MAX;
	for (uint32_t i = 0; i == 0 || i < client->node_count; i++) {
		struct emad_client *daemon = client->node_count > 0 ? client->nodes[i] : client;
		json_t *list;

		/* Only the whole list has the runs that are on disk or on another node. */
		if (run_report_request(run_row_json, daemon, model, -1, &list) == 0 && !run_list_row(list, model)) {
			json_decref(list);
			(void)run_list_request(daemon, -1, &list);
		}
		row_add(&run, run_list_row(list, model), follow->since_us);
		json_decref(list);
	}
	if (run.is_new && run.is_closed && run.is_uneven)
		common_version_take(client, model, &run);
	return run;
}

/* Returns a number that changes when one of the daemons is restarted, or 0 if one does not answer. */
static uint64_t instance_request(struct emad_client *client)
{
	uint64_t sum = 0;

	for (uint32_t i = 0; i == 0 || i < client->node_count; i++) {
		struct emad_daemon daemon;

		if (emad_hello(client->node_count > 0 ? client->nodes[i] : client, -1, &daemon) != 0)
			return 0;
		sum += daemon.instance;
	}
	return sum;
}

/* Returns whether a trainer has the run, or is expected back after a restart of the daemon. */
static bool is_trained(struct emad_client *client, const char *model, const struct run *run)
{
	bool is_awaited = false;
	json_t *shown, *rank;
	size_t i;

	/* A request for the details would load a run that is only on disk. */
	if (run->is_attached || !run->is_in_memory)
		return run->is_attached;
	if (run_report_request(emad_summary_json, client, model, -1, &shown) != 0)
		return true;
	json_array_foreach(json_object_get(shown, "ranks"), i, rank)
	{
		is_awaited |= member_is_true(rank, "attached");
	}
	json_decref(shown);
	return is_awaited;
}

static void news_set(struct emad_follow *follow, enum emad_follow_news news, uint64_t step)
{
	follow->news = news;
	follow->news_step = step;
}

/* By now training may be some steps past the one from which it has resumed, so the run's lineage names that. */
static void rollback_follow(struct emad_follow *follow, struct emad_client *client, const char *model, uint64_t step)
{
	uint64_t resumed_step = NO_STEP;
	struct lineage lineage;
	const char *text;
	json_t *shown;

	(void)run_report_request(emad_summary_json, client, model, -1, &shown);
	text = member_string(shown, "lineage");
	if (member_is_true(shown, "resuming"))
		resumed_step = step;
	else if (lineage_parse(text, strlen(text), &lineage))
		resumed_step = lineage_fork_step(&lineage);
	/* While the run is resuming, its lineage may lack the latest resume. */
	if (json_is_false(json_object_get(shown, "resuming")))
		emad_due_resume(&follow->due, text);
	news_set(follow, resumed_step <= step ? EMAD_FOLLOW_ROLLED_BACK : EMAD_FOLLOW_RESTARTED,
		 lower(resumed_step, step));
	json_decref(shown);
}

/* Makes the last version of a run without a trainer due, and then reports that the run has ended. */
static void idle_judge(struct emad_follow *follow, const struct run *run)
{
	if (follow->end == EMAD_END_NONE || follow->end_step != run->step) {
		follow->end = EMAD_END_SUSPECTED;
		follow->end_step = run->step;
	} else if (follow->taken_step != run->step) {
		follow->end = EMAD_END_CERTAIN;
		follow->due.step = run->step;
	} else if (follow->end != EMAD_END_REPORTED) {
		follow->end = EMAD_END_REPORTED;
		news_set(follow, run->is_interrupted ? EMAD_FOLLOW_INTERRUPTED : EMAD_FOLLOW_ENDED, run->step);
	}
}

static void run_judge(struct emad_follow *follow, struct emad_client *client, const char *model, const struct run *run)
{
	/* The step of a loaded state says nothing about the training until its job has made an update. */
	const bool has_step = run->is_new && !run->is_provisional;
	/* Training may have reached `until` without a push of that step. */
	const bool is_reached = run->final_step >= follow->due.until || run->missed_step >= follow->due.until;

	follow->has_trainer = run->is_new && run->is_attached;
	if (has_step && emad_due_see(&follow->due, run->step))
		rollback_follow(follow, client, model, run->step);
	if (has_step && run->is_closed && (follow->flags & EMAD_FOLLOW_UNTIL_END || is_reached)) {
		follow->end = EMAD_END_CERTAIN;
		follow->due.step = run->step;
		/* During one evaluation, training may have gone back and come to the same step again. */
		if (follow->taken_step == run->step && follow->taken_us == run->published_us)
			news_set(follow, EMAD_FOLLOW_FINISHED, run->step);
	} else if (has_step && follow->flags & EMAD_FOLLOW_TAKES_LAST && !is_trained(client, model, run)) {
		idle_judge(follow, run);
	} else {
		follow->end = EMAD_END_NONE;
	}
}

static int arguments_check(const struct emad_follow *follow, struct emad_client *client, const char *model)
{
	struct reason reason = {"follow is NULL"};
	int code = follow ? client_check(client, &reason) : EMAD_EARGUMENT;

	if (code == 0)
		code = client_model_check(model, &reason);
	return error_report(code, &reason);
}

/* MODEL@STEP is one version, after which nothing comes. Its run may have yet to reach that step. */
static int version_begin(struct emad_follow *follow, struct emad_client *client, const char *name)
{
	static const char *const none[1];
	const char *at = strrchr(name, '@');
	const uint64_t step = strtoull(at + 1, NULL, 10);
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct emad_view *view = NULL;
	const int code = emad_view_open_with(client, name, NULL, &(struct emad_view_options){.tensors = none}, &view);
	struct run run;

	emad_view_close(view);
	if (code == 0) {
		follow->flags &= ~(unsigned)EMAD_FOLLOW_TO_KEEP;
		follow->due.step = follow->due.until = step;
		follow->end = EMAD_END_CERTAIN;
		return 0;
	}
	(void)snprintf(model, sizeof(model), "%.*s", (int)(at - name), name);
	run = run_request(follow, client, model);
	if (!run.is_new || (run.step < step && !run.is_closed))
		return error_set(EMAD_ENOVERSION, "'%s' has no version yet", name);
	news_set(follow, EMAD_FOLLOW_FINISHED, step);
	return error_set(EMAD_ENOVERSION,
			 "'%s' has no version of step %" PRIu64
			 ": emactl's history command lists its steps. To wait for "
			 "a run that is called '%s', pass a timeout",
			 model, step, name);
}

int emad_follow_begin(struct emad_follow *follow, struct emad_client *client, const char *model, uint64_t every,
		      uint64_t until)
{
	const int code = arguments_check(follow, client, model);
	struct run run;

	if (code)
		return code;
	run = run_request(follow, client, model);
	*follow = (struct emad_follow){.flags = follow->flags, .since_us = follow->since_us, .taken_step = NO_STEP};
	emad_due_begin(&follow->due, every, until, run.is_new ? run.step : 0);
	follow->instance = run.exists ? instance_request(client) : 0;
	if (!run.exists && follow->since_us == 0 && run_name_has_step(model))
		return version_begin(follow, client, model);
	if (!run.is_new)
		return error_set(EMAD_ENOVERSION, "'%s' has no %sversion yet", model, follow->since_us ? "new " : "");
	follow->news_us = run.published_us;
	if (run.is_closed)
		news_set(follow, EMAD_FOLLOW_FINISHED, run.step);
	else if (run.step >= until && !run.is_attached)
		news_set(follow, run.is_interrupted ? EMAD_FOLLOW_INTERRUPTED : EMAD_FOLLOW_ENDED, run.step);
	return 0;
}

/* Waits for the due version. An earlier run may have got the name back; its versions count as missing. */
static int due_open(const struct emad_follow *follow, struct emad_client *client, const char *model,
		    const char *profile, int timeout_ms, struct emad_view **ret_view)
{
	struct emad_view_info info;
	const int code = (follow->flags & EMAD_FOLLOW_TO_KEEP ? emad_view_open_to_keep : emad_view_open_to_watch)(
		client, model, profile, follow->due.step, timeout_ms, ret_view);

	if (code || (emad_view_facts(*ret_view, &info) == 0 && info.published_us >= follow->since_us))
		return code;
	emad_view_close(*ret_view);
	*ret_view = NULL;
	(void)usleep((unsigned)lower((uint64_t)timeout_ms, SHORT_SLICE_MS) * 1000);
	return error_set(EMAD_ETIMEOUT,
			 "timed out waiting for a new version of '%s', which was rolled back to an archived run. Check "
			 "that training is running, or pass a longer timeout",
			 model);
}

/* Decides whether a version may still come after a failure, and checks the run if so. */
static bool failure_passes(struct emad_follow *follow, struct emad_client *client, const char *model, int code)
{
	const bool is_missing = code == EMAD_ENOMODEL || code == EMAD_ENOPROFILE;
	const bool is_early =
		code == EMAD_ETIMEOUT || code == EMAD_ENOVERSION || code == EMAD_EREVOKED || code == EMAD_EBUSY;
	struct run run = {.exists = false};

	if (is_missing || is_early)
		run = run_request(follow, client, model);
	else if (code != EMAD_EAWAY && code != EMAD_ESHUTDOWN)
		return false;
	run_judge(follow, client, model, &run);
	/* A training that began anew has put another model in its place. */
	if (!is_missing || (code == EMAD_ENOMODEL && run.exists))
		return true;
	/* A daemon that was started meanwhile gets the model back from its trainer. */
	if (follow->instance != 0 && follow->instance == instance_request(client))
		return false;
	news_set(follow, EMAD_FOLLOW_DAEMON_RESTARTED, 0);
	return true;
}

int emad_follow_next(struct emad_follow *follow, struct emad_client *client, const char *model, const char *profile,
		     int timeout_ms, struct emad_view **ret_view)
{
	struct reason cause;
	int code = arguments_check(follow, client, model);

	if (code || !ret_view)
		return code ? code : error_set(EMAD_EARGUMENT, "ret_view is NULL");
	/* A reader that starts after its run should not wait long for the last version. */
	const bool is_near = follow->end == EMAD_END_SUSPECTED || follow->end == EMAD_END_CERTAIN ||
			     follow->flags & EMAD_FOLLOW_UNTIL_END || !follow->may_pass;
	const int slice_ms = (int)lower((unsigned)timeout_ms, is_near ? SHORT_SLICE_MS : SLICE_MS);

	follow->news = EMAD_FOLLOW_NOTHING;
	follow->may_pass = 0;
	code = due_open(follow, client, model, profile, slice_ms, ret_view);
	if (code == 0) {
		follow->instance = instance_request(client);
		return 0;
	}
	(void)snprintf(cause.text, sizeof(cause.text), "%s", emad_error());
	if (code != EMAD_ETIMEOUT)
		(void)usleep((unsigned)lower((uint64_t)slice_ms, SHORT_SLICE_MS) * 1000);
	follow->may_pass = failure_passes(follow, client, model, code);
	return error_report(code, &cause);
}

int emad_follow_take(struct emad_follow *follow, uint64_t step, uint64_t published_us)
{
	follow->taken_step = step;
	follow->taken_us = published_us;
	return emad_due_take(&follow->due, step);
}
