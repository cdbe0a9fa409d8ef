/*
 * See scores_text.h.
 */
#include "daemon/core/model/scores_text.h"

#include <errno.h>
#include <inttypes.h>
#include <jansson.h>
#include <math.h>
#include <string.h>

#include "daemon/core/model/scores_table.h"
#include "proto/util/name.h"

static uint64_t number_of(const json_t *value)
{
	return (uint64_t)json_integer_value(value);
}

/* The number that an object has for a step, or 0. */
static uint64_t number_at(const json_t *by_step, uint64_t step)
{
	char key[sizeof "18446744073709551615"];

	(void)snprintf(key, sizeof key, "%" PRIu64, step);
	return number_of(json_object_get(by_step, key));
}

static bool row_decode(const json_t *row, struct score *ret_score)
{
	const json_t *name = json_array_get(row, 1), *profile = json_array_get(row, 2), *value = json_array_get(row, 3);

	*ret_score = (struct score){
		.step = number_of(json_array_get(row, 0)),
		.branch = number_of(json_array_get(row, 5)),
		.name = json_string_value(name),
		.profile = json_string_value(profile),
		.value = json_is_number(value) ? json_number_value(value) : (double)NAN,
		.is_lower_better = json_is_true(json_array_get(row, 4)),
		.is_undirected = json_is_null(json_array_get(row, 4)),
	};
	return ret_score->name && score_name_check(ret_score->name, json_string_length(name), NULL) == 0 &&
	       ret_score->profile && profile_name_check(ret_score->profile, json_string_length(profile), NULL) == 0;
}

static int kept_decode(const json_t *object, struct scores *scores)
{
	const json_t *kept = json_object_get(object, "kept"), *pending = json_object_get(object, "pending");
	int code = 0;

	for (size_t i = 0; !code && i < json_array_size(kept); i++) {
		const uint64_t step = number_of(json_array_get(kept, i));

		code = scores_note_kept(scores, step, number_at(json_object_get(object, "writers"), step));
	}
	if (pending && scores_keep(scores, number_of(pending)))
		scores->pending_step = number_of(pending);
	return code;
}

int scores_decode(const struct json_t *object, struct scores **ret_scores)
{
	const json_t *rows = json_object_get(object, "rows"), *versions = json_object_get(object, "versions");
	struct scores *scores = object ? scores_create() : NULL;
	int code = object && !scores ? -ENOMEM : 0;
	struct score score;

	for (size_t i = 0; !code && i < SCORE_COUNT_MAX && row_decode(json_array_get(rows, i), &score); i++) {
		score.version = versions ? number_at(versions, score.step) : 0;
		code = scores_append(scores, &score);
	}
	if (scores && code != -ENOMEM)
		code = kept_decode(object, scores);
	if (code)
		scores_destroy(scores);
	else
		*ret_scores = scores;
	return code;
}

/* A name has no control characters, so that only two characters need an escape. A profile's name has neither. */
static void name_escape(const char *name, char *ret_text)
{
	for (; *name; name++) {
		if (*name == '"' || *name == '\\')
			*ret_text++ = '\\';
		*ret_text++ = *name;
	}
	*ret_text = '\0';
}

const char *scores_lower_text(enum score_direction direction)
{
	return direction == SCORE_UNKNOWN ? "null" : direction == SCORE_LOWER ? "true" : "false";
}

/* The rows are put together from their strings, because printf would take a third of a validation's time. */
static void rows_write(const struct scores *scores, FILE *file)
{
	char names[SCORE_NAME_COUNT_MAX][2 * SCORE_NAME_BYTES_MAX + 1], head[sizeof ",[-9223372036854775808,\""];
	char text[sizeof head + sizeof names[0] + sizeof(struct score_row) + sizeof "\",\"\",,false"];

	for (uint32_t m = 0; m < SCORE_NAME_COUNT_MAX; m++)
		name_escape(scores->metrics[m].name, names[m]);
	for (uint64_t i = 0; i < scores->row_count; i++) {
		const struct score_row *row = &scores->rows[i];
		char *end;

		if (i == 0 || row->step != row[-1].step)
			(void)snprintf(head, sizeof head, ",[%" PRId64 ",\"", (int64_t)row->step);
		end = stpcpy(stpcpy(stpcpy(text, head + (i == 0)), names[row->metric]), "\",\"");
		end = stpcpy(stpcpy(stpcpy(end, row->profile), "\","), row->value_text);
		stpcpy(stpcpy(end, ","), scores_lower_text(scores->metrics[row->metric].direction));
		fputs(text, file);
		if (row->branch != 0)
			fprintf(file, ",%" PRId64, (int64_t)row->branch);
		fputc(']', file);
	}
}

/* Writes the versions of the best scores that are not kept, because a checkpoint may have them. */
static void versions_write(const struct scores *scores, FILE *file)
{
	struct score best[2 * SCORE_NAME_COUNT_MAX];
	const size_t count = scores_list_extremes(scores, best);
	bool has_any = false;

	for (size_t b = 0; b < count; b++) {
		bool is_due = best[b].version != 0 && !scores_keep(scores, best[b].step);

		/* A step has one entry, and none if its scores are of different versions. */
		for (size_t other = 0; is_due && other < count; other++)
			is_due = best[other].step != best[b].step ||
				 (other >= b && best[other].version == best[b].version);
		if (!is_due)
			continue;
		fprintf(file, "%s\"%" PRIu64 "\":%" PRId64, has_any ? "," : ",\"versions\":{", best[b].step,
			(int64_t)best[b].version);
		has_any = true;
	}
	if (has_any)
		fputc('}', file);
}

/* The numbers are written as signed ones, because jansson reads no others. */
void scores_write(const struct scores *scores, FILE *file)
{
	fputs("{\"rows\":[", file);
	rows_write(scores, file);
	fputs("],\"kept\":[", file);
	for (uint64_t k = 0; k < scores->kept_count; k++)
		fprintf(file, "%s%" PRId64, k > 0 ? "," : "", (int64_t)scores->kept[k].step);
	fputs("],\"writers\":{", file);
	for (uint64_t k = 0; k < scores->kept_count; k++)
		fprintf(file, "%s\"%" PRIu64 "\":%" PRId64, k > 0 ? "," : "", scores->kept[k].step,
			(int64_t)scores->kept[k].writer);
	fputc('}', file);
	versions_write(scores, file);
	if (scores->pending_step != NO_STEP)
		fprintf(file, ",\"pending\":%" PRId64, (int64_t)scores->pending_step);
	fputc('}', file);
}
