/*
 * Keeps one row for each step, metric and profile, in the order of steps. See score_table.h.
 */
#include "client/stored/score_table.h"

#include "proto/util/array.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

struct score_row {
	uint64_t step;
	const char *name, *profile;
	json_t *value; /* a number, or null if the score is not finite */
	/* This is the daemon's name for the scored version. If it is NULL, MODEL@STEP is used. */
	const char *version;
	json_t *lower;    /* a boolean, or null if the metric has no direction */
	bool is_kept;     /* The scored version is on disk. */
	bool lacks_shard; /* Some node lacks its shard of that version. */
};

/* Inserts a row in the order of steps, or merges it into a row with the same step, metric and profile. */
static int row_add(struct score_table *table, struct score_row row)
{
	uint64_t place = table->count;
	struct score_row *rows;

	if (!row.name || !row.profile)
		return 0;
	if (!json_is_number(row.value))
		row.value = json_null();
	if (!json_is_boolean(row.lower))
		row.lower = json_null();
	while (place > 0 && table->rows[place - 1].step > row.step)
		place--;
	for (uint64_t i = place; i-- > 0 && table->rows[i].step == row.step;) {
		struct score_row *known = &table->rows[i];

		if (strcmp(known->name, row.name) == 0 && strcmp(known->profile, row.profile) == 0) {
			known->version = known->is_kept ? known->version : row.version;
			known->is_kept |= row.is_kept;
			known->lacks_shard |= row.lacks_shard;
			return 0;
		}
	}
	rows = array_grow(table->rows, table->count, &table->capacity, sizeof(*rows));
	if (!rows)
		return -ENOMEM;
	memmove(rows + place + 1, rows + place, (table->count++ - place) * sizeof(*rows));
	rows[place] = row;
	table->rows = rows;
	return 0;
}

int score_table_add_stored(struct score_table *table, const struct stored_run *run, const struct stored_node *node)
{
	const json_t *scores = node->head->manifest->scores;
	const json_t *kept = json_object_get(scores, "kept"), *rows = json_object_get(scores, "rows");
	const bool has_own_shard = node->head->mark.count > 1 && node->head->mark.count == node->head->mark.node_count;
	const bool is_oldest = table->unknown_step == 0 || node->head->name.step < table->unknown_step;
	int code = 0;

	if (has_own_shard && node->role == ROLE_CURRENT && is_oldest)
		table->unknown_step = node->head->name.step + 1;
	for (size_t i = 0; i < json_array_size(rows) && code == 0; i++) {
		const json_t *item = json_array_get(rows, i);
		const uint64_t step = (uint64_t)json_integer_value(json_array_get(item, 0));
		const bool is_kept = array_has_number(kept, step) || stored_node_scored(node, step);
		const struct score_row row = {
			.step = step,
			.name = json_string_value(json_array_get(item, 1)),
			.profile = json_string_value(json_array_get(item, 2)),
			.value = json_array_get(item, 3),
			.lower = json_array_get(item, 4),
			.is_kept = is_kept,
			.lacks_shard = has_own_shard && !is_kept,
		};

		if (stored_run_has_step(run, node, step))
			code = row_add(table, row);
	}
	return code;
}

static int reported_add(struct score_table *table, const char *name, const json_t *metric, const json_t *item,
			const json_t *shard_steps)
{
	const uint64_t step = member_number(item, "step", 0);
	const char *version = json_string_value(json_object_get(item, "model"));
	const struct score_row row = {
		.step = step,
		.name = name,
		.profile = json_string_value(json_object_get(item, "profile")),
		.value = json_object_get(item, "value"),
		.lower = json_object_get(metric, "lower"),
		.version = version,
		.is_kept = version || array_has_number(shard_steps, step),
		.lacks_shard = shard_steps && !array_has_number(shard_steps, step),
	};

	return row_add(table, row);
}

int score_table_add_report(struct score_table *table, const json_t *report)
{
	const json_t *shard_steps = json_object_get(report, "shard_steps"), *metric;
	const char *name;
	int code = 0;

	json_object_foreach(json_object_get(report, "scores"), name, metric)
	{
		const json_t *best = json_object_get(metric, "best"), *rows = json_object_get(metric, "scores");
		const json_t *extremes = json_object_get(metric, "extremes");

		for (size_t i = 0; i < json_array_size(rows) && code == 0; i++)
			code = reported_add(table, name, metric, json_array_get(rows, i), shard_steps);
		/* Add the best scores again, because only they say whether their versions are on disk. */
		for (size_t i = 0; i < json_array_size(extremes) && code == 0; i++)
			code = reported_add(table, name, metric, json_array_get(extremes, i), shard_steps);
		if (code == 0)
			code = reported_add(table, name, metric, best, shard_steps);
		if (code == 0)
			code = reported_add(table, name, metric, json_object_get(best, "fallback"), shard_steps);
	}
	return code;
}

/* ---- reporting --------------------------------------------------------------------------------------------------- */

static bool is_better(const struct score_row *row, const struct score_row *other, bool is_lower_better)
{
	const double value = json_number_value(row->value), other_value = json_number_value(other->value);

	return is_lower_better ? value < other_value : value > other_value;
}

/* Which best score is wanted. */
struct goal {
	const struct score_row *first; /* of the metric */
	const char *profile;           /* NULL: of all */
	bool is_lower;
};

static bool is_of(const struct score_row *row, const char *name, const char *profile)
{
	return strcmp(row->name, name) == 0 && (!profile || strcmp(row->profile, profile) == 0);
}

/* Returns the best row, or NULL if no value is finite. If `is_kept` is set, only versions on disk count. */
static const struct score_row *best_row(const struct score_table *table, struct goal goal, bool is_kept)
{
	const struct score_row *best = NULL;

	for (const struct score_row *row = goal.first; row < table->rows + table->count; row++) {
		const bool counts = is_of(row, goal.first->name, goal.profile) && !json_is_null(row->value) &&
				    ((row->is_kept && !row->lacks_shard) || !is_kept);

		if (counts && (!best || is_better(row, best, goal.is_lower)))
			best = row;
	}
	return best;
}

static json_t *row_report(const struct score_row *row)
{
	return json_pack("{sI ss sO}", "step", (json_int_t)row->step, "profile", row->profile, "value", row->value);
}

/* Gives `value` to the object. Returns the object, or releases it and returns NULL if memory runs out. */
static json_t *with_member(json_t *object, const char *key, json_t *value)
{
	if (json_object_set_new(object, key, value) == 0)
		return object;
	json_decref(object);
	return NULL;
}

/* Works like row_report, and adds the name of the version. */
static json_t *version_report(const struct score_row *row, const char *model)
{
	json_t *name = json_null();

	if (row->is_kept && !row->lacks_shard)
		name = row->version ? json_string(row->version) : json_sprintf("%s@%" PRIu64, model, row->step);
	return with_member(row_report(row), "model", name);
}

static json_t *best_report(const struct score_table *table, struct goal goal, const char *model)
{
	const struct score_row *best = best_row(table, goal, false), *kept = best_row(table, goal, true);

	if (!best)
		return json_null();
	if (kept && !is_better(best, kept, goal.is_lower))
		best = kept;
	if (kept && kept != best && (table->unknown_step == 0 || kept->step < table->unknown_step))
		return with_member(version_report(best, model), "fallback", version_report(kept, model));
	return version_report(best, model);
}

/* Appends the best score of the goal's profile, if it has one. Returns 0, or -1 without memory. */
static int extreme_append(json_t *extremes, const struct score_table *table, struct goal goal, const char *model)
{
	json_t *best = best_report(table, goal, model);

	if (json_is_null(best))
		return 0;
	json_object_del(best, "fallback");
	return json_array_append_new(extremes, with_member(best, "lower", json_boolean(goal.is_lower)));
}

/* Reports the metric whose first row is `first`, with an empty list of scores. */
static json_t *metric_report(const struct score_table *table, const struct score_row *first, const char *model)
{
	const bool is_directed = !json_is_null(first->lower), is_lower = json_is_true(first->lower);
	json_t *best = is_directed ? best_report(table, (struct goal){first, NULL, is_lower}, model) : json_null();
	json_t *metric = json_pack("{sO so s[]}", "lower", first->lower, "best", best, "scores");
	json_t *extremes = json_array(), *profiles = json_object();
	int code = 0;

	for (const struct score_row *row = first; row < table->rows + table->count && code == 0; row++) {
		if (!is_of(row, first->name, NULL) || json_object_get(profiles, row->profile))
			continue;
		code = json_object_set_new(profiles, row->profile, json_true());
		for (int lower = 1; lower >= 0 && code == 0; lower--)
			if (!is_directed || lower == is_lower)
				code = extreme_append(extremes, table, (struct goal){first, row->profile, lower},
						      model);
	}
	if (code || !is_directed || json_object_size(profiles) > 1)
		metric = with_member(metric, "extremes", code ? NULL : json_incref(extremes));
	json_decref(extremes);
	json_decref(profiles);
	return metric;
}

json_t *score_table_report(const struct score_table *table, const char *model)
{
	json_t *metrics = json_object();

	for (uint64_t i = 0; i < table->count && metrics; i++) {
		const struct score_row *row = &table->rows[i];

		if (!json_object_get(metrics, row->name))
			metrics = with_member(metrics, row->name, metric_report(table, row, model));
		if (json_array_append_new(json_object_get(json_object_get(metrics, row->name), "scores"),
					  row_report(row)) != 0) {
			json_decref(metrics);
			return NULL;
		}
	}
	return metrics;
}

void score_table_finish(struct score_table *table)
{
	free(table->rows);
}
