/*
 * Keeps the table of scores. See scores.h.
 */
#include "daemon/core/model/scores.h"

#include <errno.h>
#include <inttypes.h>
#include <jansson.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"

struct json_t *scores_create(void)
{
	return json_object();
}

void scores_destroy(struct json_t *scores)
{
	json_decref(scores);
}

/* ---- reading ----------------------------------------------------------------------------------------------------- */

static json_t *rows_of(const json_t *scores)
{
	return json_object_get(scores, "rows");
}

static json_t *kept_of(const json_t *scores)
{
	return json_object_get(scores, "kept");
}

bool scores_equal(const struct json_t *scores, const struct json_t *others)
{
	return scores == others || json_equal(scores, others);
}

bool scores_are_empty(const struct json_t *scores)
{
	return json_array_size(rows_of(scores)) == 0 && json_array_size(kept_of(scores)) == 0;
}

bool scores_read(const struct json_t *scores, size_t index, struct score *ret_score)
{
	const json_t *row = json_array_get(rows_of(scores), index), *value = json_array_get(row, 3);

	*ret_score = (struct score){
		.step = (uint64_t)json_integer_value(json_array_get(row, 0)),
		.branch = (uint64_t)json_integer_value(json_array_get(row, 5)),
		.name = json_string_value(json_array_get(row, 1)),
		.profile = json_string_value(json_array_get(row, 2)),
		.value = json_is_number(value) ? json_number_value(value) : (double)NAN,
		.is_lower_better = json_is_true(json_array_get(row, 4)),
	};
	return ret_score->name && ret_score->profile;
}

bool scores_lower(const struct json_t *scores, const char *name)
{
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++)
		if (strcmp(at.name, name) == 0)
			return at.is_lower_better;
	return score_name_direction(name) == SCORE_LOWER;
}

/* The index of a step in the list of versions on disk; the list's length: the step is not in it. */
static size_t kept_index(const json_t *scores, uint64_t step)
{
	const json_t *kept = kept_of(scores);
	size_t i = 0;

	while (i < json_array_size(kept) && (uint64_t)json_integer_value(json_array_get(kept, i)) != step)
		i++;
	return i;
}

bool scores_keep(const struct json_t *scores, uint64_t step)
{
	return kept_index(scores, step) < json_array_size(kept_of(scores));
}

static bool is_better(const struct score *score, const struct score *other)
{
	if (!isfinite(score->value))
		return false;
	return score->is_lower_better ? score->value < other->value : score->value > other->value;
}

/* Finds the best score of a name; of equal ones the first. */
static bool best_find(const json_t *scores, const char *name, bool is_kept, struct score *ret_best)
{
	bool found = false;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		if (strcmp(at.name, name) != 0 || !isfinite(at.value) || (found && !is_better(&at, ret_best)) ||
		    (is_kept && !scores_keep(scores, at.step)))
			continue;
		*ret_best = at;
		found = true;
	}
	return found;
}

bool scores_best_kept(const struct json_t *scores, const char *name, struct score *ret_best)
{
	return best_find(scores, name, true, ret_best);
}

bool scores_best(const struct json_t *scores, const char *name, struct score *ret_best)
{
	struct score kept;

	if (!best_find(scores, name, false, ret_best))
		return false;
	if (best_find(scores, name, true, &kept) && !is_better(ret_best, &kept))
		*ret_best = kept;
	return true;
}

bool scores_want(const struct json_t *scores, const struct score *score)
{
	struct score best;

	return isfinite(score->value) && (!best_find(scores, score->name, true, &best) || is_better(score, &best));
}

/* ---- room -------------------------------------------------------------------------------------------------------- */

static bool is_alike(const struct score *score, const struct score *other)
{
	return strcmp(score->name, other->name) == 0 && strcmp(score->profile, other->profile) == 0;
}

/* Whether a row is the best of its name, or the best whose version is kept. */
static bool is_best(const json_t *scores, const struct score *score)
{
	struct score best;

	return (scores_best(scores, score->name, &best) && best.step == score->step && is_alike(&best, score)) ||
	       (scores_best_kept(scores, score->name, &best) && best.step == score->step && is_alike(&best, score));
}

/* How far apart the two rows around a row are, of the same name and profile, in steps. UINT64_MAX: the row is the first or the last. */
static uint64_t gap_around(const json_t *scores, size_t index, const struct score *score)
{
	struct score before = { .step = 0 }, behind = { .step = 0 };
	size_t i = index, j = index + 1;

	while (i > 0 && scores_read(scores, i - 1, &before) && !is_alike(&before, score))
		i--;
	while (scores_read(scores, j, &behind) && !is_alike(&behind, score))
		j++;
	return i == 0 || j >= json_array_size(rows_of(scores)) ? UINT64_MAX : behind.step - before.step;
}

/* The index of the row that goes first if there are too many. */
static size_t spare(const json_t *scores)
{
	uint64_t least = UINT64_MAX;
	size_t chosen = SIZE_MAX, oldest = SIZE_MAX;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		const uint64_t gap = gap_around(scores, i, &at);

		if ((gap >= least && oldest != SIZE_MAX) || is_best(scores, &at))
			continue;
		if (oldest == SIZE_MAX)
			oldest = i;
		if (gap < least) {
			least = gap;
			chosen = i;
		}
	}
	return chosen != SIZE_MAX ? chosen : oldest != SIZE_MAX ? oldest : 0;
}

static void thin(json_t *scores)
{
	json_t *rows = rows_of(scores);

	while (json_array_size(rows) > SCORE_COUNT_MAX || json_dumpb(rows, NULL, 0, JSON_COMPACT) > SCORES_BYTES_MAX)
		json_array_remove(rows, spare(scores));
}

/* The last score of a name. */
struct last {
	const char *name;
	uint64_t step;
};

/* Lists the names, with the latest step of each. */
static uint32_t names_list(const json_t *scores, struct last names[SCORE_NAME_COUNT_MAX])
{
	uint32_t count = 0;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		uint32_t n = 0;

		while (n < count && strcmp(names[n].name, at.name) != 0)
			n++;
		if (n == SCORE_NAME_COUNT_MAX)
			continue;
		count += n == count;
		names[n] = (struct last){ at.name, at.step };
	}
	return count;
}

size_t scores_list_best(const struct json_t *scores, struct score ret_best[SCORE_NAME_COUNT_MAX])
{
	struct last names[SCORE_NAME_COUNT_MAX];
	const uint32_t name_count = names_list(scores, names);
	size_t count = 0;

	for (uint32_t n = 0; n < name_count; n++)
		count += scores_best(scores, names[n].name, &ret_best[count]);
	return count;
}

static void name_drop(json_t *scores, const char *name)
{
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at);) {
		if (strcmp(at.name, name) == 0)
			json_array_remove(rows_of(scores), i);
		else
			i++;
	}
}

/* Makes sure that there is room for a score's name: one that is out of use gives way. STATUS_ELIMIT: all are in use. */
static int name_admit(json_t *scores, const struct score *score, struct reason *reason)
{
	struct last names[SCORE_NAME_COUNT_MAX], oldest;
	const uint32_t count = names_list(scores, names);
	char gone[SCORE_NAME_BYTES_MAX + 1];

	reason->text[0] = '\0';
	for (uint32_t n = 0; n < count; n++)
		if (strcmp(names[n].name, score->name) == 0)
			return 0;
	if (count < SCORE_NAME_COUNT_MAX)
		return 0;
	oldest = names[0];
	for (uint32_t n = 1; n < count; n++)
		if (names[n].step < oldest.step)
			oldest = names[n];
	if (oldest.step >= score->step / 2)
		return reason_set(reason, STATUS_ELIMIT,
		                  "a run can have at most %d metrics, so '%s' cannot be added: score fewer metrics",
		                  SCORE_NAME_COUNT_MAX, score->name);
	snprintf(gone, sizeof gone, "%s", oldest.name);
	name_drop(scores, gone);
	reason_set(reason, 0,
	           "the scores of '%s' (last given at step %" PRIu64 ") are dropped to make room for '%s': a run can "
	           "have at most %d metrics",
	           gone, oldest.step, score->name, SCORE_NAME_COUNT_MAX);
	return 0;
}

/* ---- changes ----------------------------------------------------------------------------------------------------- */

/* The array of that name, made where there is none. NULL: no memory. */
static json_t *array_of(json_t *scores, const char *name)
{
	if (!json_object_get(scores, name) && json_object_set_new(scores, name, json_array()) != 0)
		return NULL;
	return json_object_get(scores, name);
}

/* Has all scores of a name say what was said last: whether lower values are better. */
static void direction_set(json_t *scores, const struct score *score)
{
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++)
		if (strcmp(at.name, score->name) == 0 && at.is_lower_better != score->is_lower_better)
			(void)json_array_set_new(json_array_get(rows_of(scores), i), 4, json_boolean(score->is_lower_better));
}

int scores_put(struct json_t *scores, const struct score *score, bool *ret_changed, struct reason *reason)
{
	json_t *rows = array_of(scores, "rows");
	json_t *row = json_pack("[I, s, s, o, b]", (json_int_t)score->step, score->name, score->profile,
	                        isfinite(score->value) ? json_real(score->value) : json_null(), score->is_lower_better);
	struct score at;
	size_t i = 0;
	int code;

	if (!rows || !row ||
	    (score->branch != 0 && json_array_append_new(row, json_integer((json_int_t)score->branch)) != 0)) {
		json_decref(row);
		return -ENOMEM;
	}
	code = name_admit(scores, score, reason);
	if (code) {
		json_decref(row);
		return code;
	}
	while (scores_read(scores, i, &at) && at.step <= score->step && !(at.step == score->step && is_alike(&at, score)))
		i++;
	if (scores_read(scores, i, &at) && at.step == score->step) {
		*ret_changed = !json_equal(json_array_get(rows, i), row);
		code = json_array_set_new(rows, i, row);
	} else {
		*ret_changed = true;
		code = json_array_insert_new(rows, i, row);
	}
	if (code)
		return -ENOMEM;
	direction_set(scores, score);
	thin(scores);
	return 0;
}

/* ---- versions on disk -------------------------------------------------------------------------------------------- */

struct step_key {
	char text[21];
};

static struct step_key key_of(uint64_t step)
{
	struct step_key key;

	snprintf(key.text, sizeof key.text, "%" PRIu64, step);
	return key;
}

static int writer_set(json_t *scores, uint64_t step, uint64_t writer)
{
	if (!json_object_get(scores, "writers") && json_object_set_new(scores, "writers", json_object()) != 0)
		return -ENOMEM;
	return json_object_set_new(json_object_get(scores, "writers"), key_of(step).text, json_integer((json_int_t)writer)) ? -ENOMEM : 0;
}

int scores_note_kept(struct json_t *scores, uint64_t step, uint64_t writer)
{
	json_t *kept = array_of(scores, "kept");

	if (!kept || writer_set(scores, step, writer) != 0)
		return -ENOMEM;
	/* The version that was kept last stands at the end. */
	if (scores_keep(scores, step))
		json_array_remove(kept, kept_index(scores, step));
	return json_array_append_new(kept, json_integer((json_int_t)step)) == 0 ? 0 : -ENOMEM;
}

bool scores_have_best(const struct json_t *scores, uint64_t step)
{
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++)
		if (at.step == step && is_best(scores, &at))
			return true;
	return false;
}

bool scores_read_kept(const struct json_t *scores, size_t index, struct kept_version *ret_version)
{
	const json_t *value = json_array_get(kept_of(scores), index);
	const uint64_t step = (uint64_t)json_integer_value(value);

	if (!value)
		return false;
	*ret_version = (struct kept_version){
		.step = step,
		.writer = (uint64_t)json_integer_value(json_object_get(json_object_get(scores, "writers"), key_of(step).text)),
		.is_best = scores_have_best(scores, step),
	};
	return true;
}

int scores_name_writers(struct json_t *scores, uint64_t writer)
{
	struct kept_version version;
	int code = 0;

	for (size_t i = 0; !code && scores_read_kept(scores, i, &version); i++)
		if (version.writer == 0)
			code = writer_set(scores, version.step, writer);
	return code;
}

static void kept_remove(json_t *scores, size_t index, uint64_t step)
{
	json_array_remove(kept_of(scores), index);
	(void)json_object_del(json_object_get(scores, "writers"), key_of(step).text);
}

void scores_forget_kept(struct json_t *scores, uint64_t step)
{
	if (scores_keep(scores, step))
		kept_remove(scores, kept_index(scores, step), step);
}

/*
 * For a score that was once the best of its name: the share of all steps since then during which it was. That estimates how likely
 * the checkpoint from which somebody resumes lies in that time. 0 for any other score.
 */
static double reign_of(const json_t *scores, const struct score *score)
{
	uint64_t beaten = UINT64_MAX, last = score->step;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		if (strcmp(at.name, score->name) != 0)
			continue;
		if (isfinite(at.value) && (at.step < score->step ? !is_better(score, &at) : at.step == score->step && is_better(&at, score)))
			return 0;
		if (at.step > score->step && at.step < beaten && is_better(&at, score))
			beaten = at.step;
		last = at.step;
	}
	return isfinite(score->value) && beaten != UINT64_MAX ? (double)(beaten - score->step) / (double)(last - score->step) : 0;
}

static double worth_of(const json_t *scores, uint64_t step)
{
	double worth = 0;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++)
		if (at.step == step)
			worth = fmax(worth, reign_of(scores, &at));
	return worth;
}

bool scores_drop(struct json_t *scores, struct kept_version *ret_version)
{
	const size_t count = json_array_size(kept_of(scores));
	struct retained *items = calloc(count + 1, sizeof *items);
	struct kept_version version;
	size_t chosen = SIZE_MAX;

	/* Without memory all stay until the next score. */
	if (!items)
		return false;
	for (size_t i = 0; scores_read_kept(scores, i, &version); i++)
		items[i] = (struct retained){
			.class = RETAINED_SCORED,
			.step = version.step,
			.worth = worth_of(scores, version.step),
			.is_pinned = version.is_best || i + EVALUATED_COUNT_MAX >= count,
		};
	retention_decide(items, count, &(struct retention_limits){ .former_best_count = FORMER_BEST_COUNT_MAX });
	for (size_t i = 0; i < count && chosen == SIZE_MAX; i++)
		if (items[i].verdict != RETENTION_STAYS)
			chosen = kept_index(scores, items[i].step);
	free(items);
	if (!scores_read_kept(scores, chosen, ret_version))
		return false;
	kept_remove(scores, chosen, ret_version->step);
	return true;
}

static void rows_drop(json_t *scores, uint64_t step_min, uint64_t step_max)
{
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at);) {
		if (at.step >= step_min && at.step <= step_max)
			json_array_remove(rows_of(scores), i);
		else
			i++;
	}
}

bool scores_drop_step(struct json_t *scores, uint64_t step, struct kept_version *ret_version)
{
	const size_t index = kept_index(scores, step);
	const bool is_kept = scores_read_kept(scores, index, ret_version);

	rows_drop(scores, step, step);
	if (!is_kept)
		return false;
	kept_remove(scores, index, step);
	return true;
}

bool scores_drop_behind(struct json_t *scores, uint64_t step, struct kept_version *ret_version)
{
	if (step < UINT64_MAX)
		rows_drop(scores, step + 1, UINT64_MAX);
	for (size_t i = 0; scores_read_kept(scores, i, ret_version); i++) {
		if (ret_version->step > step) {
			kept_remove(scores, i, ret_version->step);
			return true;
		}
	}
	return false;
}

void scores_note_branch(struct json_t *scores, uint64_t step, uint64_t branch)
{
	struct score at;

	/* Without memory a row stays as it is. */
	for (size_t i = 0; branch != 0 && scores_read(scores, i, &at); i++)
		if (at.step > step && at.branch == 0)
			(void)json_array_append_new(json_array_get(rows_of(scores), i), json_integer((json_int_t)branch));
}
