/*
 * Sorts a model's scores by their names. See report_scores.h.
 */
#include "daemon/core/report/report_scores.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/steps.h"
#include "daemon/core/common/attributes.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/model/scores_text.h"
#include "daemon/core/model/viewer.h"
#include "daemon/core/report/exposition.h"
#include "daemon/core/state/service_state.h"
#include "proto/format/json_text.h"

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

/* A run, as far as its scores need it. */
struct scored_run {
	const struct service *service;
	const char *name;
	const struct scores *scores;
};

/* Writes the name under which the score's version can be read. False: it is not on disk. */
static bool version_name_of(const struct scored_run *run, const struct score *score, char ret_name[MODEL_NAME_BYTES_MAX + 1])
{
	return is_on_disk(run->service, run->name, run->scores, score) &&
	       steps_step_name_write(run->service, run->name, score->step, ret_name);
}

/* As row_begin, and adds the name of the score's version. False: that version is not on disk. */
static bool version_begin(bool *whole, const struct scored_run *run, const struct score *score, FILE *file)
{
	char version[MODEL_NAME_BYTES_MAX + 1];
	const bool is_there = version_name_of(run, score, version);

	row_begin(score, file);
	fputs(",\"model\":", file);
	if (is_there)
		string_write(whole, version, file);
	else
		fputs("null", file);
	return is_there;
}

/* A worse version never stands in for the best one. If that is not on disk, "fallback" names the best that is. */
static void best_object_write(bool *whole, const struct scored_run *run, const struct score *best, FILE *file)
{
	struct score kept;

	if (!version_begin(whole, run, best, file) && scores_best_kept(run->scores, best->name, &kept) && kept.step != best->step) {
		fputs(",\"fallback\":", file);
		(void)version_begin(whole, run, &kept, file);
		fputc('}', file);
	}
	fputc('}', file);
}

/* Lists the profiles that have scores of a name, which is the table's own string. Returns how many there are. */
static size_t profiles_list(const struct scores *scores, const char *name, const char *ret_profiles[SCORE_COUNT_MAX])
{
	size_t count = 0;
	struct score at;

	for (size_t i = 0; scores_read(scores, i, &at); i++) {
		size_t p = 0;

		if (at.name != name)
			continue;
		while (p < count && strcmp(ret_profiles[p], at.profile) != 0)
			p++;
		if (p == count)
			ret_profiles[count++] = at.profile;
	}
	return count;
}

/* Where "best" does not say all: each profile's best score, or both its extremes if the name has no direction. */
static void extremes_write(bool *whole, const struct scored_run *run, const char *name, FILE *file)
{
	const enum score_direction direction = scores_direction(run->scores, name);
	const char *profiles[SCORE_COUNT_MAX], *comma = "";
	const size_t count = profiles_list(run->scores, name, profiles);
	struct score extreme;

	if (count == 1 && direction != SCORE_UNKNOWN)
		return;
	fputs(",\"extremes\":[", file);
	for (size_t i = 0; i < 2 * count; i++) {
		const bool is_lowest = i % 2 == 0;

		if (direction == (is_lowest ? SCORE_HIGHER : SCORE_LOWER) ||
		    !scores_extreme(run->scores, name, profiles[i / 2], is_lowest, &extreme))
			continue;
		fputs(comma, file);
		(void)version_begin(whole, run, &extreme, file);
		fprintf(file, ",\"lower\":%s}", is_lowest ? "true" : "false");
		comma = ",";
	}
	fputc(']', file);
}

/* Whether a directory has steps that the run has abandoned. own: the run's directory, if the run is archived. */
static bool is_abandoned(const struct stored_directory *at, const struct model_facts *metadata, const struct stored_directory *own)
{
	return at->kind == STORED_CHECKPOINTS && at->state == STORED_KNOWN && !at->is_for_undo && !at->summary.scored &&
	       at->summary.run.origin == facts_origin(metadata) && at->summary.run.id != metadata->average_id &&
	       (!own || (at->archived_s > 0 && at->archived_s <= own->archived_s));
}

/* Lists the scores of abandoned steps that are better than any that the run has. */
static void abandoned_write(bool *whole, const struct service *service, const char *model, const struct model_facts *metadata,
			    FILE *file)
{
	const struct inventory *inventory = catalog_inventory(service, model);
	const struct stored_directory *own = run_name_is_read_only(model) ? catalog_directory(service, model) : NULL;
	const char *name = own ? own->model : model;
	bool has_any = false;

	for (size_t i = inventory_seek(inventory, name, 0), end = inventory_end(inventory, name); i < end; i++) {
		const struct run_summary *other = &inventory->items[i]->summary;

		for (size_t b = 0; is_abandoned(inventory->items[i], metadata, own) && b < other->best_count; b++) {
			const struct best_score *best = &other->best[b];
			struct score kept;
			json_t *row;

			if (scores_direction(metadata->scores, best->name) == (best->is_lower_better ? SCORE_HIGHER : SCORE_LOWER) ||
			    (scores_extreme(metadata->scores, best->name, NULL, best->is_lower_better, &kept) &&
			     !best_score_beats(best, kept.value)))
				continue;
			row = json_pack("{s:s, s:o, s:s, s:o, s:b, s:o}", "name", best->name, "step", report_number(best->step), "profile",
					best->profile, "value", report_real(best->value), "lower", best->is_lower_better, "run",
					json_text_string("%016" PRIx64, other->run.id));
			fputs(has_any ? "," : ",\"better_abandoned\":[", file);
			*whole = *whole && row && json_dumpf(row, file, JSON_COMPACT | JSON_ENSURE_ASCII) == 0;
			json_decref(row);
			has_any = true;
		}
	}
	if (has_any)
		fputc(']', file);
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
void report_scores_write(bool *whole, const struct service *service, const char *model, const struct model_facts *metadata,
			 FILE *file)
{
	const struct scores *scores = metadata->scores;
	const struct scored_run run = {service, model, scores};
	const char *names[SCORE_NAME_COUNT_MAX];
	struct score best[SCORE_NAME_COUNT_MAX];
	const size_t name_count = scores_list_names(scores, names), best_count = scores_list_best(scores, best);

	fputs("\"scores\":{", file);
	for (size_t n = 0, b = 0; n < name_count; n++) {
		fputs(n > 0 ? "," : "", file);
		string_write(whole, names[n], file);
		fprintf(file, ":{\"lower\":%s,\"best\":", scores_lower_text(scores_direction(scores, names[n])));
		if (b < best_count && best[b].name == names[n])
			best_object_write(whole, &run, &best[b++], file);
		else
			fputs("null", file);
		extremes_write(whole, &run, names[n], file);
		fputs(",\"scores\":[", file);
		rows_write(scores, names[n], file);
		fputs("]}", file);
	}
	fputc('}', file);
	if (metadata->unproven_step != 0)
		fprintf(file, ",\"unproven_step\":%" PRId64, (int64_t)metadata->unproven_step);
	abandoned_write(whole, service, model, metadata, file);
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
	report_scores_write(&whole, service, model, metadata, file);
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
