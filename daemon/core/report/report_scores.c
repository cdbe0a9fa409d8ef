/*
 * Sorts a model's scores by their names. See report_scores.h.
 */
#include "daemon/core/report/report_scores.h"

#include <string.h>

#include "daemon/core/catalog/inventory.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/report/exposition.h"
#include "daemon/core/state/service_state.h"

static json_t *score_row(const char *model, const struct json_t *scores, const struct score *score)
{
	char version[MODEL_NAME_BYTES_MAX + 1];
	const bool is_kept = scores_keep(scores, score->step) && version_name_write(model, score->step, version);

	return json_pack("{s:o, s:s, s:o, s:o}", "step", report_number(score->step), "profile", score->profile, "value",
	                 report_real(score->value), "model", is_kept ? json_string(version) : json_null());
}

/* A worse version never stands in for the best one. If that is not on disk, "fallback" names the best that is. */
static json_t *best_row(bool *whole, const char *model, const struct json_t *scores, const char *name)
{
	struct score best, kept;
	json_t *row;

	if (!scores_best(scores, name, &best))
		return json_null();
	row = score_row(model, scores, &best);
	if (!scores_keep(scores, best.step) && scores_best_kept(scores, name, &kept))
		report_put(whole, row, "fallback", score_row(model, scores, &kept));
	return row;
}

json_t *report_scores(bool *whole, const char *model, const struct json_t *scores)
{
	json_t *names = json_object();
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		json_t *row = json_object_get(names, at.name);

		if (!row) {
			report_put(whole, names, at.name, json_object());
			row = json_object_get(names, at.name);
			report_put(whole, row, "lower", json_boolean(at.is_lower_better));
			report_put(whole, row, "best", best_row(whole, model, scores, at.name));
			report_put(whole, row, "scores", json_array());
		}
		report_append(whole, json_object_get(row, "scores"),
		              json_pack("{s:o, s:s, s:o}", "step", report_number(at.step), "profile", at.profile, "value",
		                        report_real(at.value)));
	}
	return names;
}

char *report_scores_only(const char *model, const struct json_t *scores)
{
	bool whole = true;
	json_t *root = json_object();

	report_put(&whole, root, "scores", report_scores(&whole, model, scores));
	return report_dump(root, whole);
}

static void sample_write(struct exposition *page, const struct model *model, const struct score *score)
{
	fputs(page->name, page->file);
	exposition_label(page, "{", "model", model->name);
	exposition_label(page, ",", "profile", score->profile);
	exposition_label(page, ",", "score", score->name);
	fputc('}', page->file);
	exposition_number(page, score->value);
}

/* Whether no later row, which would be of a later step, has the same name and profile. */
static bool is_latest(const struct json_t *scores, size_t index, const struct score *score)
{
	struct score later;

	for (size_t i = index + 1; scores_read(scores, i, &later); i++)
		if (strcmp(later.name, score->name) == 0 && strcmp(later.profile, score->profile) == 0)
			return false;
	return true;
}

static void latest_write(struct exposition *page, const struct model *model)
{
	struct score at;

	for (size_t i = 0; scores_read(model->facts.scores, i, &at); i++)
		if (is_latest(model->facts.scores, i, &at))
			sample_write(page, model, &at);
}

static void best_write(struct exposition *page, const struct model *model)
{
	bool whole = true;
	json_t *names = report_scores(&whole, model->name, model->facts.scores), *row;
	const char *name;
	struct score best;

	json_object_foreach(names, name, row)
		if (scores_best(model->facts.scores, name, &best))
			sample_write(page, model, &best);
	json_decref(names);
}

void metrics_scores_write(struct exposition *page, const struct service *service)
{
	exposition_family(page, GAUGE, "emad_score", "", "the latest score of an EMA");
	LIST_EACH (model, &service->models, link)
		if (model_is_listed(model))
			latest_write(page, model);
	exposition_family(page, GAUGE, "emad_best_score", "", "the best score of a model, and of which EMA it is");
	LIST_EACH (model, &service->models, link)
		if (model_is_listed(model))
			best_write(page, model);
}
