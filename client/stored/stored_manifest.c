/*
 * Parses the members that daemon/core/model/generation_text.c writes. See stored_manifest.h.
 */
#include "client/stored/stored_manifest.h"

#include "client/files/json_slice.h"
#include "proto/schedule/profile.h"
#include "proto/wire/layout.h"

#include <errno.h>
#include <locale.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

/* Reads an unsigned integer. A manifest stores integers as signed, so values above INT64_MAX are negative there. */
static uint64_t integer_of(struct json_slice value)
{
	if (value.bytes > 0 && value.text[0] == '-')
		return -json_slice_number((struct json_slice){value.text + 1, value.bytes - 1}, 0);
	return json_slice_number(value, 0);
}

static uint64_t integer_get(struct json_slice object, const char *key)
{
	return integer_of(json_slice_member(object, key));
}

/* Returns a number that is stored as a string in the exact format %a, or NaN if it is missing. */
static double exact_get(struct json_slice object, const char *key)
{
	const locale_t plain = newlocale(LC_NUMERIC_MASK, "C", (locale_t)0);
	double number = (double)NAN;
	char text[64];

	if (!plain)
		return number;
	if (json_slice_string(json_slice_member(object, key), text, sizeof(text)))
		number = strtod_l(text, NULL, plain);
	freelocale(plain);
	return number;
}

static bool lineage_read(struct json_slice rows, struct lineage *lineage)
{
	struct json_slice row;

	while (json_slice_next(&rows, &row)) {
		if (lineage->count == BRANCH_COUNT_MAX)
			return false;
		lineage->branches[lineage->count++] = (struct branch){
			.id = integer_of(json_slice_item(row, 0)),
			.first_step = integer_of(json_slice_item(row, 1)),
			.last_step = integer_of(json_slice_item(row, 2)),
			.end_version = integer_of(json_slice_item(row, 3)),
		};
	}
	return lineage_is_valid(lineage);
}

static double length_of(struct json_slice root, uint64_t step)
{
	const struct json_slice first = json_slice_item(json_slice_member(root, "profiles"), 0);
	const struct schedule_state state = {
		.calls = integer_get(first, "calls"),
		.updates = integer_get(first, "updates"),
		.decay_rest = exact_get(first, "decay_rest"),
		.fired = (uint32_t)integer_get(first, "fired"),
	};
	const uint64_t stride = integer_get(root, "stride");
	char text[PROFILE_BYTES_MAX + 1];
	struct profile profile;
	struct reason ignored;

	if (!json_slice_string(json_slice_member(first, "specification"), text, sizeof(text)) ||
	    profile_parse(text, strlen(text), &profile, &ignored) != 0)
		return (double)NAN;
	if (stride == 0 || !(state.decay_rest >= 0 && state.decay_rest <= 1))
		return (double)NAN;
	return round(schedule_length(&profile.schedule, &state, step, stride));
}

/*
 * Hashes the step, the profiles and the rows of the parameters. Each row includes the norm of the last weights, so the
 * hash tells runs apart. Buffers are left out, because they differ between DDP ranks.
 */
static int fingerprint_make(struct json_slice root, struct stored_manifest *manifest)
{
	struct json_slice tensors = json_slice_of(manifest->tensors), profiles = json_slice_member(root, "profiles");
	struct layout_sum *sum = layout_sum_begin();
	struct json_slice row;

	if (!sum)
		return -ENOMEM;
	layout_sum_add(sum, &manifest->summary.name.step, sizeof(manifest->summary.name.step));
	while (json_slice_next(&profiles, &row)) {
		row = json_slice_member(row, "specification");
		layout_sum_add(sum, row.text, row.bytes);
	}
	while (json_slice_next(&tensors, &row))
		if (!json_slice_is(json_slice_item(row, 3), "true"))
			layout_sum_add(sum, row.text, row.bytes);
	manifest->fingerprint = layout_sum_end(sum);
	return 0;
}

static int members_read(struct json_slice root, struct stored_manifest *manifest, struct reason *reason)
{
	const struct json_slice scores = json_slice_member(root, "scores"),
				tensors = json_slice_member(root, "tensors");

	if (!lineage_read(json_slice_member(root, "branches"), &manifest->lineage))
		return reason_set(reason, STATUS_ECORRUPT,
				  "the checkpoint's manifest.json is damaged (its 'branches' entry is invalid)");
	manifest->is_closed = json_slice_is(json_slice_member(root, "closed"), "true");
	manifest->ballot = integer_get(root, "ballot");
	manifest->refused = integer_get(root, "refused");
	manifest->lost = integer_get(root, "lost");
	manifest->missed_step = integer_get(root, "missed_step");
	manifest->length = length_of(root, manifest->summary.name.step);
	manifest->scores = strndup(scores.text, scores.bytes);
	manifest->tensors = strndup(tensors.text, tensors.bytes);
	return manifest->scores && manifest->tensors ? fingerprint_make(root, manifest) : -ENOMEM;
}

int stored_manifest_parse(const char *text, size_t text_bytes, struct stored_manifest **ret_manifest,
			  struct reason *reason)
{
	struct stored_manifest *manifest = calloc(1, sizeof(*manifest));
	int code = manifest ? generation_summary_read(text, text_bytes, &manifest->summary, reason) : -ENOMEM;

	if (code == 0)
		code = members_read((struct json_slice){text, text_bytes}, manifest, reason);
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
	free(manifest->scores);
	free(manifest->tensors);
	free(manifest);
}
