/*
 * The loop of evaluators that skip no version. See emad_backlog_open in emad.h.
 *
 * It goes through the steps in their order, and takes each due version from the disk. When none waits there,
 * emad_follow_next does the waiting, and finds the run's end.
 */
#include "client/connection/error.h"
#include "client/connection/reports.h"
#include "client/runs/run_name.h"
#include "client/runs/survey.h"
#include "proto/util/lineage.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { BUSY_PAUSE_MS = 50, AWAY_PAUSE_MS = 500, NAMED_COUNT_MAX = 40 };
enum { LOOK_AGAIN = 1 }; /* beside the library's codes */

/* Belongs to one thread at a time. */
struct emad_backlog {
	struct emad_follow *follow; /* borrowed until emad_backlog_close */
	struct surveyor surveyor;
	struct survey survey; /* the latest */
	json_t *wanted;       /* owned; objects with a "metric", and perhaps a "profile" */
	json_t *scores;       /* owned; the run's report since the latest survey, or NULL if it is not needed */
	uint64_t next_step;   /* the steps before it are done */
	uint64_t given_step;  /* of the version that was opened last, until it is known to be taken; else NO_STEP */
	uint64_t again_step;  /* of the version that was last given a second time */
	uint64_t waiting_count;
	bool has_begun; /* With since_us, the steps before the first version are those of an earlier job. */
	struct {
		uint64_t steps[NAMED_COUNT_MAX], count;
		uint64_t last; /* of those for which there was no room; 0: there are none */
		char text[MODEL_NAME_BYTES_MAX + NAMED_COUNT_MAX * 22 + 300];
	} missed;
};

/* ---- steps ------------------------------------------------------------------------------------------------------- */

/* The first step from `step` on at which a version is due. */
static uint64_t due_from(const struct emad_backlog *backlog, uint64_t step)
{
	struct emad_due due;

	emad_due_begin(&due, backlog->surveyor.every, backlog->surveyor.until, step);
	return due.step;
}

static bool has_score(const struct emad_backlog *backlog, const json_t *wanted, uint64_t step)
{
	const json_t *metric =
		json_object_get(json_object_get(backlog->scores, "scores"), member_string(wanted, "metric"));
	const json_t *rows = json_object_get(metric, "scores");
	const char *profile =
		json_object_get(wanted, "profile") ? member_string(wanted, "profile") : backlog->survey.profile;

	for (size_t i = 0; i < json_array_size(rows); i++)
		if (member_number(json_array_get(rows, i), "step", NO_STEP) == step &&
		    strcmp(member_string(json_array_get(rows, i), "profile"), profile) == 0)
			return true;
	return false;
}

/* Whether a step from `first` to `last` has all the scores that are wanted. */
static bool is_scored(const struct emad_backlog *backlog, uint64_t first, uint64_t last)
{
	const char *name = member_string(json_array_get(backlog->wanted, 0), "metric");
	const json_t *rows =
		json_object_get(json_object_get(json_object_get(backlog->scores, "scores"), name), "scores");

	for (size_t i = 0; i < json_array_size(rows); i++) {
		const uint64_t step = member_number(json_array_get(rows, i), "step", NO_STEP);
		size_t count = 0;

		while (first <= step && step <= last && count < json_array_size(backlog->wanted) &&
		       has_score(backlog, json_array_get(backlog->wanted, count), step))
			count++;
		if (count == json_array_size(backlog->wanted))
			return true;
	}
	return false;
}

static void missed_add(struct emad_backlog *backlog, uint64_t step)
{
	if (backlog->missed.count < NAMED_COUNT_MAX)
		backlog->missed.steps[backlog->missed.count++] = step;
	else
		backlog->missed.last = step;
}

/* Goes on to the step after `last`. The due steps until then have no version, so those without scores are missed. */
static void steps_pass(struct emad_backlog *backlog, uint64_t last)
{
	const uint64_t every = backlog->surveyor.every, until = backlog->surveyor.until;
	const bool has_curve = every > 0 && (backlog->has_begun || backlog->surveyor.since_us == 0);
	uint64_t step = backlog->next_step > 0 ? backlog->next_step : 1;

	while (has_curve && step <= until && (step = due_from(backlog, step)) <= last) {
		if (!is_scored(backlog, step, due_from(backlog, step + 1) - (step < until)))
			missed_add(backlog, step);
		if (backlog->missed.last != 0) {
			backlog->missed.last = last < until ? last - last % every : until;
			break;
		}
		step++;
	}
	if (last >= backlog->next_step)
		backlog->next_step = last + 1;
}

/* Whether the version of a step is the first one on disk at or after a due step, and still lacks a score. */
static bool is_due(const struct emad_backlog *backlog, uint64_t next_step, uint64_t step)
{
	const uint64_t every = backlog->surveyor.every, until = backlog->surveyor.until;
	const uint64_t multiple = every > 0 ? step - step % every : step;

	if (next_step > until || step < next_step)
		return false;
	if (step >= until)
		return !is_scored(backlog, until, step);
	return multiple >= next_step && (multiple > 0 || step == 0) && !is_scored(backlog, multiple, step);
}

static uint64_t row_number(const struct emad_backlog *backlog, size_t index, size_t column)
{
	return (uint64_t)json_integer_value(json_array_get(json_array_get(backlog->survey.waiting, index), column));
}

/* Returns the step of the oldest version that waits, or NO_STEP. It passes the steps before it. */
static uint64_t oldest_choose(struct emad_backlog *backlog)
{
	uint64_t chosen = NO_STEP, next_step = backlog->next_step;

	backlog->waiting_count = 0;
	for (size_t i = 0; i < json_array_size(backlog->survey.waiting); i++) {
		const uint64_t step = row_number(backlog, i, 0);

		if (!is_due(backlog, next_step, step))
			continue;
		next_step = step + 1;
		if (chosen != NO_STEP) {
			backlog->waiting_count++;
			continue;
		}
		steps_pass(backlog, row_number(backlog, i, 1));
		backlog->next_step = next_step;
		chosen = step;
	}
	return chosen;
}

/* ---- the loop ---------------------------------------------------------------------------------------------------- */

static int pause_for(struct emad_backlog *backlog, int code, int pause_ms, int timeout_ms)
{
	backlog->follow->may_pass = 1;
	(void)usleep((unsigned)(timeout_ms >= 0 && timeout_ms < pause_ms ? timeout_ms : pause_ms) * 1000);
	return code;
}

static bool is_passing(int code)
{
	return code == EMAD_EAWAY || code == EMAD_ESHUTDOWN || code == EMAD_ETIMEOUT || code == EMAD_EBUSY ||
	       code == EMAD_EREVOKED;
}

/* Brings the survey and the scores up to date, and goes back with the training. */
static int look(struct emad_backlog *backlog)
{
	struct emad_follow *follow = backlog->follow;
	const struct survey *survey = &backlog->survey;
	const bool has_named_abandoned = json_array_size(survey->abandoned) > 0;
	struct reason reason = {""};
	int code = survey_take(&backlog->surveyor, backlog->next_step, &backlog->survey, &reason);

	if (code)
		return error_report(code, &reason);
	follow->has_trainer = survey->has_trainer;
	for (size_t i = 0; !has_named_abandoned && i < json_array_size(survey->abandoned); i++) {
		const uint64_t step = (uint64_t)json_integer_value(json_array_get(survey->abandoned, i));

		if (step >= backlog->next_step)
			missed_add(backlog, step);
	}
	if (survey->first_step < backlog->next_step) {
		follow->news = survey->first_step > 0 ? EMAD_FOLLOW_ROLLED_BACK : EMAD_FOLLOW_RESTARTED;
		follow->news_step = survey->first_step > 0 ? survey->first_step - 1 : survey->step;
		follow->due.seen = 0; /* so that emad_follow_next does not report it again */
		follow->end = EMAD_END_NONE;
		backlog->next_step = survey->first_step;
		backlog->again_step = NO_STEP;
	}
	json_decref(backlog->scores);
	backlog->scores = NULL;
	if (json_array_size(backlog->wanted) == 0 || survey->step == NO_STEP ||
	    (survey->has_trainer && survey->step < due_from(backlog, backlog->next_step) &&
	     follow->end != EMAD_END_CERTAIN))
		return 0;
	return run_report_request(emad_scores_json, backlog->surveyor.client, backlog->surveyor.model, -1,
				  &backlog->scores);
}

static int waiting_open(struct emad_backlog *backlog, const char *profile, uint64_t step, struct emad_view **ret_view)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = -1, .tensors = none};
	const int code = emad_view_open_step(backlog->surveyor.client, backlog->surveyor.model, profile, step, &options,
					     ret_view);

	backlog->has_begun = true;
	backlog->follow->due.step = step;
	backlog->follow->end = EMAD_END_NONE;
	if (code == EMAD_ENOVERSION || code == EMAD_ENOMODEL || code == EMAD_ENOPROFILE) {
		missed_add(backlog, step);
		return LOOK_AGAIN;
	}
	if (code)
		backlog->next_step = step;
	else
		backlog->given_step = step;
	return code;
}

/* Waits for the next due step. Only the run's last version is returned from here, because it need not be on disk. */
static int newest_await(struct emad_backlog *backlog, const char *profile, int timeout_ms, struct emad_view **ret_view)
{
	struct emad_follow *follow = backlog->follow;
	const uint64_t step = backlog->survey.step;
	const bool is_last = follow->end == EMAD_END_CERTAIN && (follow->due.step == step || step == NO_STEP);
	struct emad_view_info info;
	int code;

	if (!is_last)
		follow->due.step = due_from(backlog, backlog->next_step > 0 ? backlog->next_step : 1);
	code = emad_follow_next(follow, backlog->surveyor.client, backlog->surveyor.model, profile, timeout_ms,
				ret_view);
	/* The next survey reports that too, and knows from where on the steps are due again. */
	if (follow->news == EMAD_FOLLOW_ROLLED_BACK || follow->news == EMAD_FOLLOW_RESTARTED) {
		follow->news = EMAD_FOLLOW_NOTHING;
		return LOOK_AGAIN;
	}
	if (code) {
		const bool has_become_last = !is_last && follow->end == EMAD_END_CERTAIN && follow->due.step == step;

		return has_become_last && follow->news == EMAD_FOLLOW_NOTHING ? LOOK_AGAIN : code;
	}
	code = emad_view_facts(*ret_view, &info);
	if (!code && is_last && info.step == follow->due.step) {
		if (!is_scored(backlog, info.step, info.step))
			return 0;
		(void)emad_follow_take(follow, info.step, info.published_us);
	}
	emad_view_close(*ret_view);
	*ret_view = NULL;
	follow->end = follow->end == EMAD_END_CERTAIN && !(follow->flags & EMAD_FOLLOW_UNTIL_END) ? EMAD_END_SUSPECTED
												  : EMAD_END_NONE;
	return LOOK_AGAIN;
}

static int next_once(struct emad_backlog *backlog, const char *profile, int timeout_ms, struct emad_view **ret_view)
{
	struct emad_follow *follow = backlog->follow;
	const struct survey *survey = &backlog->survey;
	const int code = look(backlog);
	const uint64_t step = code ? NO_STEP : oldest_choose(backlog);

	if (code)
		return code;
	if (step != NO_STEP)
		return waiting_open(backlog, profile, step, ret_view);
	if (survey->is_busy || follow->news != EMAD_FOLLOW_NOTHING)
		return pause_for(backlog,
				 error_set(EMAD_ETIMEOUT, "'%s' is being written or loaded", backlog->surveyor.model),
				 BUSY_PAUSE_MS, timeout_ms);
	if (survey->step != NO_STEP) {
		steps_pass(backlog, survey->step);
		backlog->has_begun = true;
	}
	if (backlog->next_step <= backlog->surveyor.until)
		return newest_await(backlog, profile, timeout_ms, ret_view);
	follow->news = EMAD_FOLLOW_FINISHED;
	follow->news_step = survey->step;
	return pause_for(backlog, error_set(EMAD_ENOVERSION, "no version is left to take"), 0, 0);
}

int emad_backlog_next(struct emad_backlog *backlog, const char *profile, int timeout_ms, struct emad_view **ret_view)
{
	enum { LOOK_COUNT_MAX = 8 }; /* more than the end of a run takes */
	struct emad_follow *follow = backlog ? backlog->follow : NULL;
	int code = LOOK_AGAIN;

	if (!backlog || !ret_view)
		return error_set(EMAD_EARGUMENT, "%s is NULL", backlog ? "ret_view" : "the backlog");
	/* The evaluation of a version may have ended with an outage of the daemon. */
	if (backlog->given_step != NO_STEP && backlog->given_step != follow->taken_step &&
	    backlog->given_step != backlog->again_step)
		backlog->next_step = backlog->again_step = backlog->given_step;
	backlog->given_step = NO_STEP;
	follow->news = EMAD_FOLLOW_NOTHING;
	/* Only a call that follows one without a result waits, so that the end of a run is found at once. */
	for (int i = 0, wait_ms = follow->may_pass ? timeout_ms : 0; code == LOOK_AGAIN; i++, wait_ms = 0) {
		follow->may_pass = 0;
		code = i < LOOK_COUNT_MAX ? next_once(backlog, profile, wait_ms, ret_view)
					  : pause_for(backlog, error_set(EMAD_ETIMEOUT, "no version waits"),
						      BUSY_PAUSE_MS, timeout_ms);
	}
	return code && !follow->may_pass && is_passing(code) ? pause_for(backlog, code, AWAY_PAUSE_MS, timeout_ms)
							     : code;
}

/* ---- beginning and end ------------------------------------------------------------------------------------------- */

int emad_backlog_open(struct emad_follow *follow, struct emad_client *client, const char *model, uint64_t every,
		      uint64_t until, struct emad_backlog **ret_backlog)
{
	struct reason reason = {"follow or ret_backlog is NULL"};
	int code = follow && ret_backlog ? client_check(client, &reason) : EMAD_EARGUMENT;
	struct emad_backlog *backlog;

	if (code || (code = client_model_check(model, &reason)) != 0)
		return error_report(code, &reason);
	backlog = malloc(sizeof(*backlog));
	if (!backlog)
		return error_set(-ENOMEM, "out of memory");
	*backlog = (struct emad_backlog){
		.follow = follow,
		.surveyor = {.client = client, .every = every, .until = until, .since_us = follow->since_us},
		.wanted = json_array(),
		.given_step = NO_STEP,
		.again_step = NO_STEP,
	};
	(void)snprintf(backlog->surveyor.model, sizeof(backlog->surveyor.model), "%s", model);
	reason.text[0] = '\0';
	code = backlog->wanted ? surveyor_start(&backlog->surveyor) : -ENOMEM;
	if (!code)
		code = survey_take(&backlog->surveyor, 0, &backlog->survey, &reason);
	const bool has_run = backlog->survey.step != NO_STEP || backlog->survey.is_busy || run_name_has_step(model);

	if (!code && every == 0 && (backlog->survey.has_trainer || !has_run))
		code = reason_set(
			&reason, EMAD_EARGUMENT,
			"'%s' %s, and during a training each due version is written to disk: say every how many "
			"steps one is due (--every, or every= in Python)",
			model, backlog->survey.has_trainer ? "is training" : "has no run yet");
	if (code) {
		emad_backlog_close(backlog);
		return error_report(code, &reason);
	}
	/* The versions on disk come from the backlog, so emad_follow_next has none to prepare for a write. */
	*follow = (struct emad_follow){.flags = follow->flags & ~(unsigned)EMAD_FOLLOW_TO_KEEP,
				       .since_us = follow->since_us,
				       .taken_step = NO_STEP};
	emad_due_begin(&follow->due, every, until, 0);
	*ret_backlog = backlog;
	return 0;
}

int emad_backlog_want(struct emad_backlog *backlog, const char *profile, const char *metric)
{
	if (!backlog || !metric)
		return error_set(EMAD_EARGUMENT, "%s is NULL", backlog ? "metric" : "the backlog");
	if (json_array_append_new(backlog->wanted, json_pack("{s:s, s:s*}", "metric", metric, "profile", profile)) != 0)
		return error_set(EMAD_EARGUMENT, "the name of a metric must be UTF-8");
	return 0;
}

uint64_t emad_backlog_waiting(const struct emad_backlog *backlog)
{
	return backlog ? backlog->waiting_count : 0;
}

const char *emad_backlog_missed(struct emad_backlog *backlog)
{
	if (!backlog || backlog->missed.count == 0)
		return NULL;
	const uint64_t count = backlog->missed.count;
	char *at = backlog->missed.text, *end = at + sizeof(backlog->missed.text);

	at += snprintf(at, (size_t)(end - at), "'%s' has missed the evaluation of step%s", backlog->surveyor.model,
		       count > 1 ? "s" : "");
	for (uint64_t i = 0; i < count; i++)
		at += snprintf(at, (size_t)(end - at), "%s %" PRIu64, i > 0 ? "," : "", backlog->missed.steps[i]);
	if (backlog->missed.last != 0)
		at += snprintf(at, (size_t)(end - at), ", and so on up to %" PRIu64, backlog->missed.last);
	(void)snprintf(
		at, (size_t)(end - at),
		": no such version is on disk. Versions wait only while the evaluator and the daemon run, the disk has room, and training does not go back");
	backlog->missed.count = backlog->missed.last = 0;
	return backlog->missed.text;
}

void emad_backlog_close(struct emad_backlog *backlog)
{
	if (!backlog)
		return;
	surveyor_finish(&backlog->surveyor);
	survey_finish(&backlog->survey);
	json_decref(backlog->wanted);
	json_decref(backlog->scores);
	free(backlog);
}
