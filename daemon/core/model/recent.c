/*
 * Takes points, and thins them out. See recent.h.
 */
#include "daemon/core/model/recent.h"

#include <math.h>
#include <string.h>

#include "daemon/core/model/model.h"

static void room_make(struct recent *recent)
{
	struct recent_point *points = recent->points;
	uint32_t left = 0;

	if (recent->count < RECENT_COUNT_MAX)
		return;
	if (recent->every_ms >= RECENT_EVERY_MS_MAX) {
		recent->count--;
		memmove(&points[0], &points[1], recent->count * sizeof points[0]);
		return;
	}
	for (uint32_t i = 1; i < recent->count; i += 2)
		points[left++] = points[i];
	recent->count = left;
	/* New points lie as far apart as those that are left. If little happened, that is further than before. */
	recent->every_ms = (uint32_t)fmin((double)(points[left - 1].at_ms - points[0].at_ms) / (left - 1), RECENT_EVERY_MS_MAX);
}

int recent_column(const struct recent *recent, const char *profile)
{
	for (int column = 0; column < PROFILE_COUNT_MAX; column++)
		if (strcmp(recent->profiles[column], profile) == 0)
			return column;
	return -1;
}

/* A profile that is new takes the column of one that the model has no more. */
static int column_take(struct recent *recent, const struct geometry *geometry, const char *profile)
{
	int column = recent_column(recent, profile);
	bool is_taken = true;

	if (column >= 0)
		return column;
	while (is_taken) {
		column++;
		is_taken = false;
		for (uint32_t p = 0; p < geometry->profile_count; p++)
			is_taken = is_taken || strcmp(recent->profiles[column], geometry->profiles[p].name) == 0;
	}
	strcpy(recent->profiles[column], profile);
	for (uint32_t i = 0; i < recent->count; i++)
		recent->points[i].drifts[column] = NAN;
	return column;
}

void recent_note(struct model *model, uint64_t now_ms)
{
	struct recent *recent = &model->recent;
	struct recent_point *point;

	if (recent->count > 0 && now_ms - recent->points[recent->count - 1].at_ms < recent->every_ms)
		return;
	if (recent->count == 0)
		recent->every_ms = RECENT_EVERY_MS_MIN;
	room_make(recent);
	point = &recent->points[recent->count];
	point->at_ms = now_ms;
	point->lag = model_lag(model);
	for (int column = 0; column < PROFILE_COUNT_MAX; column++)
		point->drifts[column] = NAN;
	for (uint32_t p = 0; p < model->geometry->profile_count; p++) {
		const struct slot_profile *facts = model_newest_facts(model, p);
		int column = column_take(recent, model->geometry, model->geometry->profiles[p].name);

		if (facts && facts->value_norm > 0)
			point->drifts[column] = (float)(facts->drift / facts->value_norm);
	}
	recent->count++;
}
