/*
 * Building the JSON of reports with jansson.
 */
#pragma once

#include <inttypes.h>
#include <jansson.h>
#include <math.h>
#include <stdbool.h>
#include <stdint.h>

#include "proto/format/json_text.h"
#include "daemon/core/model/facts.h"
#include "proto/util/lineage.h"

static inline json_t *report_number(uint64_t value)
{
	return json_integer((json_int_t)value);
}

static inline json_t *report_run_id(uint64_t id)
{
	return json_text_string("%016" PRIx64, id);
}

/* JSON has no infinity: what is not finite is null. */
static inline json_t *report_real(double value)
{
	return isfinite(value) ? json_real(value) : json_null();
}

/* Leaves out a new branch that has no version yet, so that loading a run does not change its reports. */
static inline json_t *report_lineage(const struct lineage *lineage)
{
	struct lineage past = *lineage;
	char text[LINEAGE_TEXT_BYTES];

	past.count -= past.count > 1 && lineage_first_step(&past) == NO_STEP;
	lineage_format(&past, text);
	return json_string(text);
}

/* Adds a value. If there is no memory for it, *whole becomes false, and the caller gives up the report. */
static inline void report_put(bool *whole, json_t *object, const char *name, json_t *value)
{
	if (json_object_set_new(object, name, value) != 0)
		*whole = false;
}

static inline void report_append(bool *whole, json_t *array, json_t *value)
{
	if (json_array_append_new(array, value) != 0)
		*whole = false;
}

/* The text, to be freed with free(); NULL without memory. Takes the root. */
static inline char *report_dump(json_t *root, bool whole)
{
	char *text = whole ? json_text_ascii(root) : NULL;

	json_decref(root);
	return text;
}

/* The uid, and beside it the token of an owner who has none. */
static inline void report_put_owner(bool *whole, json_t *row, const char *name, const struct owner *owner)
{
	report_put(whole, row, name, owner->uid >= 0 ? json_integer(owner->uid) : json_null());
	if (owner->token[0])
		report_put(whole, row, "owner_token", json_string(owner->token));
}

/* Who has last continued the run after another user, and from which step; null if nobody has. */
static inline json_t *report_continued(const struct model_facts *metadata)
{
	const struct owner *user = &metadata->continued_by;

	if (!metadata->continued)
		return json_null();
	return json_pack("{s:o, s:s*, s:o}", "uid", user->uid >= 0 ? json_integer(user->uid) : json_null(), "token",
			 user->token[0] ? user->token : NULL, "step", report_number(metadata->continued_step));
}
