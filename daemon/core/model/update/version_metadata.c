/*
 * Fills in the pairs of names and values. See version_metadata.h.
 */
#include "daemon/core/model/update/version_metadata.h"

#include "daemon/core/model/model.h"

#include <assert.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

struct decimal {
	char text[32];
};

static struct decimal decimal(uint64_t number)
{
	struct decimal decimal;

	snprintf(decimal.text, sizeof decimal.text, "%" PRIu64, number);
	return decimal;
}

static void pair_add(struct image_metadata *metadata, size_t *count, const char *key, const char *value)
{
	metadata[(*count)++] = (struct image_metadata){ key, value, strlen(value) };
}

/* The image's metadata, strings all, as safetensors wants them. */
static void header_write(const struct model *model, const struct geometry *geometry, const struct slot_header *target,
                         uint32_t p, uint64_t version, const char *user_metadata)
{
	const struct slot_profile *facts = &target->profiles[p];
	const struct profile *profile = &geometry->profiles[p];
	int32_t index = geometry_profile(model->geometry, profile->name);
	const char *history = index >= 0 ? model->histories.of[index] : NULL;
	struct decimal step = decimal(target->step), updates = decimal(facts->updates), number = decimal(version);
	struct decimal nonfinite = decimal(facts->nonfinite), partial = decimal(model->facts.partial_step), decay, calls, branch;
	const double calls_made = schedule_calls_made(&profile->schedule, facts->calls);
	const char *schedule = strchr(geometry->specifications[p], '=') + 1;
	const size_t schedule_bytes = strcspn(schedule, ";");
	struct image_metadata metadata[16];
	size_t count = 0;
	int code;

	snprintf(calls.text, sizeof calls.text, "%.17g", calls_made);
	snprintf(branch.text, sizeof branch.text, "%016" PRIx64, lineage_branch(&model->facts.lineage, target->step));
	snprintf(decay.text, sizeof decay.text, "%.17g", facts->decay);
	pair_add(metadata, &count, "format", "pt");
	pair_add(metadata, &count, "emad.model", model->name);
	pair_add(metadata, &count, "emad.profile", profile->name);
	metadata[count++] = (struct image_metadata){ "emad.schedule", schedule, schedule_bytes };
	if (profile->rule_count > 0)
		pair_add(metadata, &count, "emad.rules", schedule + schedule_bytes + 1);
	pair_add(metadata, &count, "emad.version", number.text);
	pair_add(metadata, &count, IMAGE_BRANCH_KEY, branch.text);
	pair_add(metadata, &count, "emad.step", step.text);
	pair_add(metadata, &count, "emad.updates", updates.text);
	if (calls_made > 0)
		pair_add(metadata, &count, "emad.calls", calls.text);
	pair_add(metadata, &count, "emad.decay", decay.text);
	if (facts->nonfinite > 0)
		pair_add(metadata, &count, "emad.nonfinite", nonfinite.text);
	if (model->facts.partial_step > 0 && model->facts.partial_step <= target->step)
		pair_add(metadata, &count, "emad.partial_step", partial.text);
	pair_add(metadata, &count, "emad.attributes", model->facts.attributes);
	if (user_metadata)
		pair_add(metadata, &count, "emad.metadata", user_metadata);
	if (history && strlen(history) <= HISTORY_BYTES_MAX)
		pair_add(metadata, &count, "emad.history", history);
	code = image_header_write(geometry->images[p], (uint8_t *)(uintptr_t)target + geometry->region_offsets[p], metadata,
	                          count, NULL);
	assert(!code); /* model_create reserves room for the largest metadata */
}

void version_metadata_write(const struct model *model, const struct geometry *geometry,
                            const struct slot_header *target, const char *user_metadata)
{
	for (uint32_t p = 0; p < geometry->profile_count; p++)
		header_write(model, geometry, target, p, model->update.version_next, user_metadata);
}
