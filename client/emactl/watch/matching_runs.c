/*
 * See matching_runs.h.
 */
#include "client/emactl/watch/matching_runs.h"

#include "client/connection/nodes.h"
#include "client/connection/reports.h"
#include "client/connection/wait.h"
#include "client/emactl/watch/evaluation.h"

#include <errno.h>
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { LIST_INTERVAL_MS = 1000, PAUSE_MS = 200 };

struct matching_run {
	TAILQ_ENTRY(matching_run) link;
	struct version_wait versions;
	uint64_t updated_us; /* as listed when it was opened */
	bool was_training;
};

void matching_runs_init(struct matching_runs *runs, struct version_wait *pattern, uint64_t every, uint64_t until)
{
	*runs = (struct matching_runs){pattern, every, until, .queued = json_array(), .known = json_object()};
	runs->match_due_ms = wait_deadline(pattern->emactl->is_timeout_given ? pattern->emactl->timeout_ms : -1);
	TAILQ_INIT(&runs->open);
}

static void run_close(struct matching_runs *runs, struct matching_run *run)
{
	TAILQ_REMOVE(&runs->open, run, link);
	emad_backlog_close(run->versions.backlog);
	free(run);
}

void matching_runs_finish(struct matching_runs *runs)
{
	for (struct matching_run *run = TAILQ_FIRST(&runs->open), *next; run; run = next) {
		next = TAILQ_NEXT(run, link);
		run_close(runs, run);
	}
	json_decref(runs->queued);
	json_decref(runs->known);
}

static bool is_training(const json_t *row)
{
	return member_number(row, "ranks_attached", 0) > 0;
}

/* Returns 0, or an exit status with the error printed. A run that cannot be followed now is tried with the next list.
 */
static int run_open(struct matching_runs *runs, const json_t *row)
{
	struct matching_run *run = calloc(1, sizeof(*run));
	const char *name = member_string(row, "model");
	const int code =
		run ? version_wait_begin_match(&run->versions, runs->pattern, name, runs->every, runs->until) : -ENOMEM;

	if (code) {
		if (run)
			emad_backlog_close(run->versions.backlog);
		free(run);
		(void)json_object_del(runs->known, name);
		return version_wait_passes(code) ? 0 : output_library_error(runs->pattern->emactl, code);
	}
	run->updated_us = member_number(row, "last_update_us", 0);
	run->was_training = is_training(row);
	TAILQ_INSERT_TAIL(&runs->open, run, link);
	return 0;
}

/* The list knows only the scores of a run's first profile. */
static bool has_all_scores(const struct version_wait *pattern, const json_t *row)
{
	const json_t *names = json_object_get(row, "all_scored");
	const char *first = json_string_value(json_array_get(json_object_get(row, "profiles"), 0));
	unsigned count = 0;

	if (!first || pattern->profile_count > 1 || (pattern->profiles[0] && strcmp(pattern->profiles[0], first) != 0))
		return false;
	for (unsigned m = 0; m < pattern->wanted->metric_count; m++)
		for (size_t i = 0; i < json_array_size(names); i++)
			count += strcmp(json_string_value(json_array_get(names, i)),
					pattern->wanted->metrics[m].name) == 0;
	return count > 0 && count == pattern->wanted->metric_count;
}

/* Opens or queues a run, unless it is open, or has not changed since it was. */
static int row_take(struct matching_runs *runs, json_t *row, bool is_first)
{
	const char *name = member_string(row, "model");
	const json_t *known = json_object_get(runs->known, name);
	const uint64_t updated_us = member_number(row, "last_update_us", 0);
	const bool is_done = json_is_integer(known) && (uint64_t)json_integer_value(known) >= updated_us;

	if (json_is_true(known) || is_done)
		return 0;
	if (is_training(row)) {
		/* Without --every, a run that began later is evaluated once it has ended. */
		if (runs->every == 0 && !is_first)
			return 0;
		(void)json_object_set_new(runs->known, name, json_true());
		return run_open(runs, row);
	}
	if (updated_us == 0 || updated_us < runs->pattern->follow.since_us || has_all_scores(runs->pattern, row))
		return 0;
	if (member_string(row, "node")[0]) {
		output_warning(runs->pattern->emactl, "%s is left out, because it is being trained on %s", name,
			       member_string(row, "node"));
		(void)json_object_set_new(runs->known, name, json_integer(INT64_MAX));
		return 0;
	}
	(void)json_object_set_new(runs->known, name, json_true());
	(void)json_array_append(runs->queued, row);
	return 0;
}

/* *ret_is_awaited: more is to come, although no run may be open. */
static int runs_list(struct matching_runs *runs, bool *ret_is_awaited)
{
	const struct version_wait *pattern = runs->pattern;
	const bool is_first = runs->list_due_ms == 0;
	size_t match_count = 0, i;
	json_t *list, *row;
	int status = 0, code = run_list_request(client_first_node(pattern->client), pattern->emactl->timeout_ms, &list);

	runs->list_due_ms = wait_deadline(LIST_INTERVAL_MS);
	*ret_is_awaited = code != 0;
	if (code)
		return !is_first && version_wait_passes(code) ? 0 : output_library_error(pattern->emactl, code);
	json_array_foreach(json_object_get(list, "models"), i, row)
	{
		if (status || fnmatch(pattern->model, member_string(row, "model"), 0) != 0)
			continue;
		match_count += member_number(row, "last_update_us", UINT64_MAX) >= pattern->follow.since_us;
		*ret_is_awaited |= is_training(row) && runs->every == 0;
		status = row_take(runs, row, is_first);
	}
	json_decref(list);
	if (status || match_count > 0)
		return status;
	*ret_is_awaited = true;
	if (runs->every > 0 && wait_left_ms(runs->match_due_ms) != 0)
		return 0;
	return output_error(
		pattern->emactl, EMAD_ENOMODEL,
		"no model matches '%s'. To wait for a training that has not started yet, pass --every, and a "
		"--timeout that is long enough",
		pattern->model);
}

static bool has_idle_run(const struct matching_runs *runs)
{
	const struct matching_run *run;

	TAILQ_FOREACH (run, &runs->open, link)
		if (!run->was_training)
			return true;
	return false;
}

/* Gives each open run a turn, until one has a version. 0 may come without a view. */
static int turns_give(struct matching_runs *runs, struct version_wait **ret_versions, struct emad_view **ret_view)
{
	const struct matching_run *last = TAILQ_LAST(&runs->open, matching_run_list);
	int status = 0;

	*ret_view = NULL;
	for (bool is_last = !last; !is_last && !*ret_view && status <= 0;) {
		struct matching_run *run = TAILQ_FIRST(&runs->open);
		const struct emad_follow *follow = &run->versions.follow;

		is_last = run == last;
		TAILQ_REMOVE(&runs->open, run, link);
		TAILQ_INSERT_TAIL(&runs->open, run, link);
		*ret_versions = &run->versions;
		status = version_wait_poll(&run->versions, ret_view);
		if (status >= 0)
			continue;
		const uint64_t done_us = follow->taken_us > run->updated_us ? follow->taken_us : run->updated_us;
		const bool may_resume = follow->news != EMAD_FOLLOW_NOTHING && follow->news_step < runs->until;

		(void)json_object_set_new(runs->known, run->versions.model,
					  json_integer(may_resume ? (json_int_t)done_us : INT64_MAX));
		run_close(runs, run);
	}
	return status > 0 ? status : 0;
}

int matching_runs_next(struct matching_runs *runs, struct version_wait **ret_versions, struct emad_view **ret_view)
{
	const bool ends = runs->pattern->follow.flags & EMAD_FOLLOW_UNTIL_END || runs->until != UINT64_MAX;
	int status = runs->queued && runs->known ? 0 : output_error(runs->pattern->emactl, -ENOMEM, "out of memory");

	while (!status && !output_is_broken()) {
		const bool is_idle = TAILQ_EMPTY(&runs->open) && json_array_size(runs->queued) == 0;
		bool is_awaited = true;

		/* A run may have begun during the last evaluation, so only a new list can end the command. */
		if ((is_idle && ends) || runs->list_due_ms == 0 || wait_left_ms(runs->list_due_ms) == 0)
			status = runs_list(runs, &is_awaited);
		if (!status && json_array_size(runs->queued) > 0 && !has_idle_run(runs)) {
			status = run_open(runs, json_array_get(runs->queued, 0));
			(void)json_array_remove(runs->queued, 0);
			is_awaited = true;
		}
		if (!status && ends && !is_awaited && TAILQ_EMPTY(&runs->open))
			return -1;
		const bool had_idle_run = has_idle_run(runs);

		if (status || (status = turns_give(runs, ret_versions, ret_view)) != 0 || *ret_view)
			return status;
		if (!had_idle_run || has_idle_run(runs))
			(void)usleep(PAUSE_MS * 1000);
	}
	return status ? status : -1;
}
