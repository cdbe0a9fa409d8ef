/*
 * See sweep.h.
 */
#include "client/emactl/requests/sweep.h"

#include "client/emactl/terminal/csv.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/suggestion.h"
#include "proto/format/json_member.h"
#include "proto/util/name.h"
#include "proto/util/score_name.h"

#include <errno.h>
#include <fnmatch.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

static bool matches(const json_t *row, const char *pattern)
{
	return fnmatch(pattern, member_string(row, "model"), 0) == 0;
}

int sweep_filter(const struct emactl *emactl, json_t *rows)
{
	for (unsigned p = 0; p < emactl->argument_count; p++) {
		size_t i = 0;

		while (i < json_array_size(rows) && !matches(json_array_get(rows, i), emactl->arguments[p]))
			i++;
		if (i == json_array_size(rows))
			return output_error(
				emactl, EMAD_ENOMODEL,
				"no model matches '%s'. Quote a pattern, so that the shell leaves it alone; %s "
				"lists all names",
				emactl->arguments[p], emactl_command(emactl, "list", NULL, NULL).quoted);
	}
	for (size_t i = json_array_size(rows); emactl->argument_count > 0 && i-- > 0;) {
		unsigned p = 0;

		while (p < emactl->argument_count && !matches(json_array_get(rows, i), emactl->arguments[p]))
			p++;
		if (p == emactl->argument_count)
			json_array_remove(rows, i);
	}
	return 0;
}

/* ---- ranking ----------------------------------------------------------------------------------------------------- */

static bool has_direction(const char *metric)
{
	return name_ends(metric, "=min") || name_ends(metric, "=max");
}

json_t *sweep_score(const json_t *row, const char *metric)
{
	const json_t *scores = json_object_get(row, "best_scores");
	json_t *score = json_object_get(scores, metric);

	return score || !has_direction(metric) ? score
					       : json_object_getn(scores, metric, strlen(metric) - strlen("=min"));
}

struct ranked {
	json_t *row;
	double key; /* Lower ones come first. */
};

static int ranked_compare(const void *left, const void *right)
{
	const struct ranked *a = left, *b = right;

	if (a->key != b->key)
		return a->key < b->key ? -1 : 1;
	return strcmp(member_string(a->row, "model"), member_string(b->row, "model"));
}

/* Finds the direction in which all runs that have the metric agree. */
static int direction_find(const struct emactl *emactl, const json_t *rows, const char *metric, bool *ret_is_lower)
{
	char lowest[SCORE_NAME_BYTES_MAX + sizeof("=min")];
	bool has_lower = false, has_higher = false, has_undirected = false;

	(void)snprintf(lowest, sizeof(lowest), "%s=min", metric);
	for (size_t i = 0; i < json_array_size(rows); i++) {
		const json_t *row = json_array_get(rows, i),
			     *lower = json_object_get(sweep_score(row, metric), "lower");

		has_lower |= json_is_true(lower);
		has_higher |= json_is_false(lower);
		has_undirected |= !lower && sweep_score(row, lowest);
	}
	if (!has_direction(metric) && (has_undirected || (has_lower && has_higher)))
		return output_error(emactl, EMAD_EARGUMENT,
				    "is a lower or a higher %s better? Sort by '%s' or '%s=max'", metric, lowest,
				    metric);
	if (!has_lower && !has_higher && json_array_size(rows) > 0)
		return output_error(emactl, EMAD_ENOVERSION,
				    "none of these runs has a score '%s'; --csv instead of --sort shows their metrics",
				    metric);
	*ret_is_lower = has_direction(metric) ? name_ends(metric, "=min") : has_lower;
	return 0;
}

int sweep_sort(const struct emactl *emactl, json_t *rows, const char *metric)
{
	const size_t count = json_array_size(rows);
	bool is_lower = false;
	const int status = direction_find(emactl, rows, metric, &is_lower);
	struct ranked *ranked = status ? NULL : calloc(count + 1, sizeof(*ranked));

	if (!ranked)
		return status ? status : output_error(emactl, EMAD_EMEMORY, "not enough memory to sort the runs");
	for (size_t i = 0; i < count; i++) {
		json_t *row = json_incref(json_array_get(rows, i));
		const json_t *value = json_object_get(sweep_score(row, metric), "value");

		ranked[i] = (struct ranked){row,
					    !value ? (double)INFINITY : json_number_value(value) * (is_lower ? 1 : -1)};
	}
	qsort(ranked, count, sizeof(*ranked), ranked_compare);
	for (size_t i = 0; i < count; i++)
		json_array_set_new(rows, i, ranked[i].row);
	free(ranked);
	return 0;
}

/* ---- CSV --------------------------------------------------------------------------------------------------------- */

static void cell_write(const json_t *value, FILE *stream)
{
	(void)fputc(',', stream);
	if (json_is_string(value))
		csv_text_write(json_string_value(value), stream);
	else if (json_is_real(value))
		(void)fputs(format_json_real(json_real_value(value)).text, stream);
	else if (value && !json_is_null(value))
		(void)json_dumpf(value, stream, JSON_ENCODE_ANY);
}

/* An attribute may be called like a metric, and either like the first column. */
static void title_write(const char *title, bool is_taken, const char *kind, FILE *stream)
{
	json_t *text =
		is_taken || strcmp(title, "model") == 0 ? json_sprintf("%s.%s", kind, title) : json_string(title);

	cell_write(text, stream);
	json_decref(text);
}

int sweep_csv_write(const json_t *rows, FILE *stream)
{
	json_t *metrics = json_object(), *attributes = json_object(), *row, *any;
	int code = metrics && attributes ? 0 : -ENOMEM;
	const char *key;
	size_t i;

	json_array_foreach(rows, i, row)
	{
		json_object_foreach(json_object_get(row, "best_scores"), key, any) code =
			json_object_set(metrics, key, any) == 0 ? code : -ENOMEM;
		json_object_foreach(json_object_get(row, "attributes"), key, any) code =
			json_object_set(attributes, key, any) == 0 ? code : -ENOMEM;
	}
	(void)fputs("model", stream);
	json_object_foreach(metrics, key, any) title_write(key, false, "score", stream);
	json_object_foreach(attributes, key, any) title_write(key, json_object_get(metrics, key), "attribute", stream);
	json_array_foreach(rows, i, row)
	{
		(void)fputc('\n', stream);
		csv_text_write(member_string(row, "model"), stream);
		json_object_foreach(metrics, key, any) cell_write(
			json_object_get(json_object_get(json_object_get(row, "best_scores"), key), "value"), stream);
		json_object_foreach(attributes, key, any)
			cell_write(json_object_get(json_object_get(row, "attributes"), key), stream);
	}
	(void)fputc('\n', stream);
	json_decref(metrics);
	json_decref(attributes);
	return code;
}
