/*
 * Sorts a model's scores by their names. See report_scores.h.
 */
#include "daemon/core/report/report_scores.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/inventory.h"
#include "daemon/core/catalog/steps.h"
#include "daemon/core/common/attributes.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/model/viewer.h"
#include "daemon/core/report/exposition.h"
#include "daemon/core/state/service_state.h"

/* Writes a score as an object without its closing brace. The name of a profile needs no escapes. */
static void row_begin(const struct score *score, FILE *file)
{
	fprintf(file, "{\"step\":%" PRId64 ",\"profile\":\"%s\",\"value\":%s", (int64_t)score->step, score->profile,
		score->value_text);
}

static void string_write(bool *whole, const char *string, FILE *file)
{
	json_t *value = json_string(string);

	*whole = *whole && value && json_dumpf(value, file, JSON_ENCODE_ANY | JSON_ENSURE_ASCII) == 0;
	json_decref(value);
}

static bool is_on_disk(const struct service *service, const char *model, const struct scores *scores, const struct score *score)
{
	return scores_keep(scores, score->step) || steps_is_in_checkpoint(service, model, score->step, score->version);
}

/* As row_begin, and adds the name of the score's version. model NULL: that version is not on disk. */
static void version_begin(bool *whole, const char *model, const struct score *score, FILE *file)
{
	char version[MODEL_NAME_BYTES_MAX + 1];

	row_begin(score, file);
	fputs(",\"model\":", file);
	if (model && version_name_write(model, score->step, version))
		string_write(whole, version, file);
	else
		fputs("null", file);
}

/* A worse version never stands in for the best one. If that is not on disk, "fallback" names the best that is. */
static void best_object_write(bool *whole, const struct service *service, const char *model, const struct scores *scores,
			      const struct score *best, FILE *file)
{
	const bool is_there = is_on_disk(service, model, scores, best);
	struct score kept;

	version_begin(whole, is_there ? model : NULL, best, file);
	if (!is_there && scores_best_kept(scores, best->name, &kept)) {
		fputs(",\"fallback\":", file);
		version_begin(whole, model, &kept, file);
		fputc('}', file);
	}
	fputc('}', file);
}

/* `name` is the table's own string, so that its address identifies the metric. */
static void rows_write(const struct scores *scores, const char *name, FILE *file)
{
	const char *comma = "";
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		if (at.name != name)
			continue;
		fputs(comma, file);
		row_begin(&at, file);
		fputc('}', file);
		comma = ",";
	}
}

/* A training step waits for this text, and a tree of jansson's values would take several times as long. */
void report_scores_write(bool *whole, const struct service *service, const char *model, const struct scores *scores, FILE *file)
{
	const char *names[SCORE_NAME_COUNT_MAX];
	struct score best[SCORE_NAME_COUNT_MAX];
	const size_t name_count = scores_list_names(scores, names), best_count = scores_list_best(scores, best);

	fputs("\"scores\":{", file);
	for (size_t n = 0, b = 0; n < name_count; n++) {
		fputs(n > 0 ? "," : "", file);
		string_write(whole, names[n], file);
		fprintf(file, ":{\"lower\":%s,\"best\":", scores_lower(scores, names[n]) ? "true" : "false");
		if (b < best_count && best[b].name == names[n])
			best_object_write(whole, service, model, scores, &best[b++], file);
		else
			fputs("null", file);
		fputs(",\"scores\":[", file);
		rows_write(scores, names[n], file);
		fputs("]}", file);
	}
	fputc('}', file);
	*whole = *whole && !ferror(file);
}

static void shard_steps_write(const struct service *service, const char *model, const struct scores *scores, FILE *file)
{
	uint64_t last = NO_STEP;
	struct score at;

	fputs(",\"shard_steps\":[", file);
	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		if (at.step == last || !is_on_disk(service, model, scores, &at))
			continue;
		fprintf(file, "%s%" PRIu64, last == NO_STEP ? "" : ",", at.step);
		last = at.step;
	}
	fputc(']', file);
}

char *report_scores_only(const struct service *service, const char *model, const struct model_facts *metadata)
{
	const uint32_t shard_count = attributes_shards(metadata->attributes);
	char *text = NULL;
	size_t bytes;
	FILE *file = open_memstream(&text, &bytes);
	bool whole = true;

	if (!file)
		return NULL;
	fputc('{', file);
	report_scores_write(&whole, service, model, metadata->scores, file);
	if (shard_count > 1 && shard_count == attributes_nodes(metadata->attributes, NULL))
		shard_steps_write(service, model, metadata->scores, file);
	whole = fputc('}', file) != EOF && whole;
	if (fclose(file) == 0 && whole)
		return text;
	free(text);
	return NULL;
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
static bool is_latest(const struct scores *scores, size_t index, const struct score *score)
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
	struct score best[SCORE_NAME_COUNT_MAX];
	const size_t count = scores_list_best(model->facts.scores, best);

	for (size_t b = 0; b < count; b++)
		sample_write(page, model, &best[b]);
}

void metrics_scores_write(struct exposition *page, const struct service *service)
{
	exposition_family(page, GAUGE, "emad_score", "", "the latest score of an EMA");
	LIST_EACH (model, &service->models, link)
		if (viewer_lists(page->viewer, model))
			latest_write(page, model);
	exposition_family(page, GAUGE, "emad_best_score", "", "the best score of a model, and of which EMA it is");
	LIST_EACH (model, &service->models, link)
		if (viewer_lists(page->viewer, model))
			best_write(page, model);
}
