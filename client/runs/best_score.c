/*
 * See best_score.h.
 */
#include "client/runs/best_score.h"

#include "proto/util/name.h"
#include "proto/util/score_name.h"

#include <stdio.h>
#include <string.h>

/* A metric of the report, and the direction in which it is wanted. */
struct goal {
	char name[SCORE_NAME_BYTES_MAX + 1];
	const json_t *metric; /* NULL: the run has none of that name */
	enum score_direction direction;
};

static const char *text_at(const json_t *object, const char *key)
{
	const char *text = json_string_value(json_object_get(object, key));

	return text ? text : "";
}

static enum score_direction direction_at(const json_t *object)
{
	const json_t *lower = json_object_get(object, "lower");

	return json_is_true(lower) ? SCORE_LOWER : json_is_false(lower) ? SCORE_HIGHER : SCORE_UNKNOWN;
}

static struct goal goal_parse(const json_t *report, const char *text)
{
	const json_t *metrics = json_object_get(report, "scores");
	const bool has_suffix = !json_object_get(metrics, text) && (name_ends(text, "=min") || name_ends(text, "=max"));
	struct goal goal;

	(void)snprintf(goal.name, sizeof(goal.name), "%.*s", (int)(strlen(text) - (has_suffix ? strlen("=min") : 0)),
		       text);
	goal.metric = json_object_get(metrics, goal.name);
	goal.direction = !has_suffix ? direction_at(goal.metric) : name_ends(text, "=min") ? SCORE_LOWER : SCORE_HIGHER;
	return goal;
}

/* Returns the better of two scores, or of equal ones that whose version is on disk. `best` may be NULL. */
static const json_t *better_of(const json_t *best, const json_t *score, enum score_direction direction)
{
	const json_t *value = json_object_get(score, "value");
	double gain;

	if (!json_is_number(value) || !best)
		return json_is_number(value) ? score : best;
	gain = json_number_value(value) - json_number_value(json_object_get(best, "value"));
	if (gain == 0)
		return text_at(score, "model")[0] && !text_at(best, "model")[0] ? score : best;
	return (gain < 0) == (direction == SCORE_LOWER) ? score : best;
}

/* Only "best" and "extremes" say whether a version is on disk, so they come first. */
static const json_t *score_choose(const struct goal *goal, const char *profile)
{
	static const char *const lists[] = {"extremes", "scores"};
	const json_t *overall = json_object_get(goal->metric, "best"), *best = NULL;

	if (!profile || strcmp(text_at(overall, "profile"), profile) == 0)
		best = better_of(NULL, overall, goal->direction);
	for (size_t l = 0; l < 2; l++) {
		const json_t *scores = json_object_get(goal->metric, lists[l]);

		for (size_t i = 0; i < json_array_size(scores); i++)
			if (!profile || strcmp(text_at(json_array_get(scores, i), "profile"), profile) == 0)
				best = better_of(best, json_array_get(scores, i), goal->direction);
	}
	return best;
}

int best_score_find(const json_t *report, const struct best_request *request, struct best *ret_best,
		    struct reason *reason)
{
	const struct goal goal = goal_parse(report, request->metric);
	const json_t *best = score_choose(&goal, request->profile);
	const json_t *unproven = json_object_get(report, "unproven_step");
	const char *fallback;

	if (goal.metric && goal.direction == SCORE_UNKNOWN)
		return reason_set(reason, STATUS_EARGUMENT,
				  "is a lower or a higher %s better? Ask for '%s=min' or '%s=max'", goal.name,
				  goal.name, goal.name);
	if (!best)
		best = score_choose(&goal, NULL);
	if (!best)
		return reason_set(reason, STATUS_ENOVERSION, "'%s' has no best %s", request->model, goal.name);
	fallback = text_at(json_object_get(best, "fallback"), "model");
	if (!text_at(best, "model")[0])
		return reason_set(reason, STATUS_ENOVERSION,
				  "the version of '%s' with the best %s is not on disk%s%s%s", request->model,
				  goal.name, fallback[0] ? "; the best one on disk is '" : "", fallback,
				  fallback[0] ? "'. Read that name instead" : "");
	if (unproven && json_integer_value(json_object_get(best, "step")) <= json_integer_value(unproven))
		return reason_set(
			reason, STATUS_ENOVERSION,
			"the best %s is that of '%s', which the job may have abandoned on other hosts: it came "
			"back with a state that does not name its run. If it never resumed from before that "
			"step, read that name. Otherwise copy all hosts' state directories into one, and read that",
			goal.name, text_at(best, "model"));
	(void)snprintf(ret_best->model, sizeof(ret_best->model), "%s", text_at(best, "model"));
	(void)snprintf(ret_best->profile, sizeof(ret_best->profile), "%s", text_at(best, "profile"));
	return 0;
}

const json_t *best_score_abandoned(const json_t *report, const char *metric)
{
	const json_t *scores = json_object_get(report, "better_abandoned"), *best = NULL;
	const struct goal goal = goal_parse(report, metric);

	for (size_t i = 0; i < json_array_size(scores); i++) {
		const json_t *score = json_array_get(scores, i);
		const enum score_direction direction = direction_at(score);

		if (strcmp(text_at(score, "name"), goal.name) == 0 &&
		    (direction == goal.direction || (!goal.metric && goal.direction == SCORE_UNKNOWN)))
			best = better_of(best, score, direction);
	}
	return best;
}

static int version_add(json_t *versions, const json_t *score, const char *metric)
{
	const char *name = text_at(score, "model");

	return name[0] ? json_object_set_new(versions, name, json_string(metric)) : 0;
}

json_t *best_score_versions(const json_t *report)
{
	json_t *versions = json_object(), *metric;
	const char *name;
	int code = 0;

	json_object_foreach(json_object_get(report, "scores"), name, metric)
	{
		const json_t *best = json_object_get(metric, "best"), *extremes = json_object_get(metric, "extremes");

		code |= version_add(versions, best, name) |
			version_add(versions, json_object_get(best, "fallback"), name);
		for (size_t i = 0; i < json_array_size(extremes); i++)
			code |= version_add(versions, json_array_get(extremes, i), name);
	}
	if (code == 0)
		return versions;
	json_decref(versions);
	return NULL;
}
