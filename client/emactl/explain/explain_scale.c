/*
 * explain --scale-batch: prints the schedule for another batch size, and why. See explain.h.
 *
 * schedule_scale_batch does all arithmetic. This file puts each key's new value beside the old one, so that the user can follow
 * it with a pencil.
 */
#include "client/emactl/explain/explain.h"

#include "client/emactl/terminal/format_number.h"
#include "proto/schedule/schedule_text.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

/* A phrase that says why a key's value changes, or stays, for a larger batch. */
static const char *scale_reason(const struct schedule_kind *kind, const struct schedule_key *key)
{
	switch (key->scale) {
	case SCALE_NONE:
		break;
	case SCALE_DECAY:
		return "a decay: scaled to value^K";
	case SCALE_WEIGHT:
		return "a momentum (1 - decay): scaled to 1-(1-value)^K";
	case SCALE_LENGTH:
		return "a length in calls or steps: divided by K";
	case SCALE_RAMP:
		return "the length of a power-law warm-up: scaled to value*K^(1/power-1)";
	}
	if (kind->spans_steps)
		return "stays: this value is a fraction of the run, or counts samples";
	if (key->words || (key->is_integer && key->minimum == 0 && key->maximum == 1))
		return "stays: a choice";
	if (key->is_integer)
		return key->minimum > 0 ? "stays: this value is an interval, and the decay is scaled instead"
					: "stays: this value does not affect the EMA";
	return "stays: this value does not depend on the batch size";
}

/* Scales a profile's schedule, and the decays of its rules. */
static int profile_scale(const struct profile *profile, double factor, struct profile *ret_scaled,
			 struct reason *reason)
{
	struct profile scaled = *profile;
	int code = schedule_scale_batch(&profile->schedule, factor, &scaled.schedule, reason);

	for (uint32_t i = 0; i < profile->rule_count && !code; i++) {
		struct schedule before = profile_schedule(profile, (int32_t)i), after;

		code = schedule_scale_batch(&before, factor, &after, reason);
		for (uint32_t j = 0; j < before.kind->key_count && !code; j++) {
			if (profile->rules[i].has_decay && schedule_key_is(&before.kind->keys[j], "decay"))
				scaled.rules[i].decay = after.values[j];
		}
	}
	if (!code)
		*ret_scaled = scaled;
	return code;
}

/* Writes "name=schedule;rules", or the schedule alone if the profile has no name. */
static int specification_format(const struct profile *profile, char text[static PROFILE_BYTES_MAX + 1])
{
	return profile->name[0] ? profile_format(profile, text, PROFILE_BYTES_MAX + 1)
				: schedule_format(&profile->schedule, text, PROFILE_BYTES_MAX + 1);
}

/* One key, before and after. */
struct change {
	const struct schedule_key *key;
	double before, after;
	char name[NUMBER_BYTES_MAX + 16];
	const char *why;
};

/*
 * The change of one of a profile's keys or rules, by index. False: the index is past the last. Common keys have a change only if
 * they are set.
 */
static bool change_of(const struct profile *before, const struct profile *after, size_t index, struct change *change)
{
	static const struct schedule_key RULE = {.name = "average@", .maximum = 1, .scale = SCALE_DECAY};
	const struct schedule_kind *kind = before->schedule.kind;
	size_t common_count, i;
	const struct schedule_key *common = schedule_common_keys(&common_count);

	if (index < kind->key_count) {
		*change = (struct change){.key = &kind->keys[index],
					  .before = before->schedule.values[index],
					  .after = after->schedule.values[index]};
	} else if (index < kind->key_count + common_count) {
		i = index - kind->key_count;
		*change = (struct change){.key = &common[i],
					  .before = schedule_common_value(&before->schedule, i),
					  .after = schedule_common_value(&after->schedule, i)};
		/* A common key that is not set is left out. The form's default is the schedule's own. */
		if (change->before == (i == 0 ? (double)kind->form : common[i].fallback))
			change->key = NULL;
	} else if (index < kind->key_count + common_count + before->rule_count) {
		i = index - kind->key_count - common_count;
		*change = (struct change){.key = before->rules[i].has_decay ? &RULE : NULL,
					  .before = before->rules[i].decay,
					  .after = after->rules[i].decay};
	} else {
		return false;
	}
	if (change->key) {
		snprintf(change->name, sizeof(change->name), "%s", change->key->name);
		change->why = scale_reason(kind, change->key);
	}
	return true;
}

/* A key's value for programs; null: not given. */
static json_t *value_answer(const struct schedule_key *key, double value)
{
	if (key->words)
		return answer_text(explain_value(key, value).text);
	return answer_real(value >= key->minimum && value <= key->maximum ? value : (double)NAN);
}

static json_t *scale_answer(const struct profile *before, const struct profile *after, double factor, const char *before_text,
                            const char *after_text)
{
	json_t *keys = json_array();
	struct change change;

	for (size_t i = 0; change_of(before, after, i, &change); i++)
		if (change.key)
			answer_append(&keys, json_pack("{s:s, s:o, s:o, s:s}",
			                               "key", change.name,
			                               "before", value_answer(change.key, change.before),
			                               "after", value_answer(change.key, change.after), "why", change.why));
	return json_pack("{s:o, s:o, s:o, s:o}",
	                 "specification", answer_text(before_text), "factor", answer_real(factor),
	                 "scaled", answer_text(after_text), "keys", keys);
}

static int changes_print(const struct emactl *emactl, const struct profile *before, const struct profile *after)
{
	static const struct table_column COLUMNS[] = {
		{"KEY", false}, {"BEFORE", false}, {"AFTER", false}, {"WHY", false}};
	struct table *table = table_create(COLUMNS, 4);
	struct change change;
	int code;

	for (size_t i = 0; change_of(before, after, i, &change); i++) {
		if (!change.key)
			continue;
		table_cell(table, TABLE_PLAIN, "%s", change.name);
		table_cell(table, TABLE_PLAIN, "%s", explain_value(change.key, change.before).text);
		table_cell(table, change.before == change.after ? TABLE_PLAIN : TABLE_GOOD, "%s",
			   explain_value(change.key, change.after).text);
		table_cell(table, TABLE_PLAIN, "%s", change.why);
	}
	putchar('\n');
	code = table_print(table, stdout, emactl->is_colour);
	table_destroy(table);
	return code;
}

int explain_scale(const struct emactl *emactl, const struct profile *profile, double factor)
{
	static const struct table_column COLUMNS[2] = {{0}};
	char before[PROFILE_BYTES_MAX + 1], after[PROFILE_BYTES_MAX + 1];
	struct reason reason = {""};
	struct profile scaled;
	struct table *table;
	int code = profile_scale(profile, factor, &scaled, &reason);

	if (code)
		return output_error(emactl, code, "%s", reason.text);
	code = specification_format(profile, before);
	if (!code)
		code = specification_format(&scaled, after);
	if (code)
		return output_error(emactl, code,
				    "the scaled schedule is too long to print (over %d bytes): shorten the schedule "
				    "or its rules",
				    PROFILE_BYTES_MAX);
	if (emactl->is_json)
		return output_answer(emactl, scale_answer(profile, &scaled, factor, before, after));
	if (emactl->is_quiet) {
		puts(after);
		return 0;
	}
	table = table_create(COLUMNS, 2);
	table_cell(table, TABLE_HEAD, "before");
	table_cell(table, TABLE_PLAIN, "%s", before);
	table_cell(table, TABLE_HEAD, "scaled");
	table_cell(table, TABLE_GOOD, "%s", after);
	table_cell(table, TABLE_HEAD, "K");
	table_cell(table, TABLE_PLAIN, "%s: the new batch size divided by the old one",
		   format_real(factor, 12).text);
	if (strcmp(before, after) == 0) {
		table_cell(table, TABLE_HEAD, "%s", "");
		table_cell(table, TABLE_PLAIN,
		           "nothing changes: this schedule already averages over the same number of samples");
	}
	code = table_print(table, stdout, emactl->is_colour);
	table_destroy(table);
	if (!code)
		code = changes_print(emactl, profile, &scaled);
	return code ? output_error(emactl, code, "not enough memory to print the scaled schedule") : 0;
}
