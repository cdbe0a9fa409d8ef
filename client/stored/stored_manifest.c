/*
 * Takes the members that daemon/core/model/generation_text.c writes. See stored_manifest.h.
 */
#include "client/stored/stored_manifest.h"

#include "proto/format/json_text.h"
#include "proto/schedule/profile.h"
#include "proto/util/number.h"
#include "proto/wire/layout.h"

#include <errno.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

static double length_of(const json_t *root, uint64_t step)
{
	const json_t *first = json_array_get(json_object_get(root, "profiles"), 0);
	const char *specification = member_string(first, "specification"), *rest = member_string(first, "decay_rest");
	const struct schedule_state state = {
		.calls = member_number(first, "calls", 0),
		.updates = member_number(first, "updates", 0),
		.decay_rest = strtod_l(rest, NULL, number_locale()),
		.fired = (uint32_t)member_number(first, "fired", 0),
	};
	const uint64_t stride = member_number(root, "stride", 0);
	struct profile profile;
	struct reason ignored;

	if (profile_parse(specification, strlen(specification), &profile, &ignored) != 0)
		return (double)NAN;
	if (stride == 0 || !rest[0] || !(state.decay_rest >= 0 && state.decay_rest <= 1))
		return (double)NAN;
	return round(schedule_length(&profile.schedule, &state, step, stride));
}

static int sum_add(const char *text, size_t bytes, void *sum)
{
	layout_sum_add(sum, text, bytes);
	return 0;
}

/*
 * Hashes the step, the profiles and the rows of the parameters. Each row includes the norm of the last weights, so the
 * hash tells runs apart. Buffers are left out, because they differ between DDP ranks.
 */
static int fingerprint_make(const json_t *root, struct stored_manifest *manifest)
{
	const json_t *tensors = json_object_get(root, "tensors"), *profiles = json_object_get(root, "profiles");
	struct layout_sum *sum = layout_sum_begin();
	int code = 0;

	if (!sum)
		return -ENOMEM;
	layout_sum_add(sum, &manifest->summary.name.step, sizeof(manifest->summary.name.step));
	for (size_t i = 0; i < json_array_size(profiles); i++) {
		const char *specification = member_string(json_array_get(profiles, i), "specification");

		layout_sum_add(sum, specification, strlen(specification) + 1);
	}
	for (size_t i = 0; i < json_array_size(tensors) && code == 0; i++) {
		const json_t *row = json_array_get(tensors, i);

		if (!json_is_true(json_array_get(row, 3)))
			code = json_dump_callback(row, sum_add, sum, JSON_COMPACT | JSON_ENCODE_ANY);
	}
	manifest->fingerprint = layout_sum_end(sum);
	return code ? -ENOMEM : 0;
}

static int members_read(const json_t *root, struct stored_manifest *manifest, struct reason *reason)
{
	const json_t *branches = json_object_get(root, "branches"), *tensors = json_object_get(root, "tensors");

	if (branches && !generation_lineage_get(branches, &manifest->lineage))
		return generation_corrupt(reason, "branches");
	if (!json_is_array(tensors))
		return generation_corrupt(reason, "tensors");
	manifest->is_closed = member_is_true(root, "closed");
	manifest->is_scored = member_is_true(root, "scored");
	manifest->ballot = member_number(root, "ballot", 0);
	manifest->refused = member_number(root, "refused", 0);
	manifest->lost = member_number(root, "lost", 0);
	manifest->missed_step = member_number(root, "missed_step", 0);
	manifest->unproven_step = member_number(root, "unproven_step", 0);
	manifest->origin = member_number(root, "origin", 0);
	if (manifest->origin == 0)
		manifest->origin = manifest->summary.average_id;
	manifest->length = length_of(root, manifest->summary.name.step);
	manifest->scores = json_incref(json_object_get(root, "scores"));
	manifest->tensors = json_text(tensors);
	return manifest->tensors ? fingerprint_make(root, manifest) : -ENOMEM;
}

int stored_manifest_parse(const char *text, size_t text_bytes, struct stored_manifest **ret_manifest,
			  struct reason *reason)
{
	struct stored_manifest *manifest = calloc(1, sizeof(*manifest));
	json_t *root = NULL;
	int code = manifest ? generation_parse(text, text_bytes, &manifest->summary, &root, reason) : -ENOMEM;

	if (code == 0)
		code = members_read(root, manifest, reason);
	json_decref(root);
	if (code)
		stored_manifest_destroy(manifest);
	else
		*ret_manifest = manifest;
	return code;
}

void stored_manifest_destroy(struct stored_manifest *manifest)
{
	if (!manifest)
		return;
	json_decref(manifest->scores);
	free(manifest->tensors);
	free(manifest);
}
