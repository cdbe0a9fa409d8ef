/*
 * Profiles: "name=schedule;rule;rule", and what a profile does with each tensor.
 *
 * A specification is read left to right into fixed room, and everything that is accepted can be written out again
 * inside PROFILE_BYTES_MAX. A tensor is decided on by the first rule that matches its name, else by what the schedule's
 * library does with entries of its kind.
 */
#include "proto/schedule/profile.h"

#include "proto/schedule/schedule_text.h"
#include "proto/util/name.h"
#include "proto/util/nearest.h"
#include "proto/util/number.h"
#include "proto/util/typed.h"
#include "proto/wire/frozen.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>

enum {
	ACTION_BYTES_MAX = 48, /* of what stands before the '=' of a rule, "average@" and a number */
	SHOWN_BYTES_MAX = 60,  /* of what is shown in a sentence */
	RULE_BYTES_MAX = ACTION_BYTES_MAX + 1 + PATTERN_BYTES_MAX,
};

static const struct {
	const char *name;
	enum schedule_entry entry;
} ACTIONS[] = {
	{"average", ENTRY_AVERAGE},
	{"copy", ENTRY_COPY},
	{"freeze", ENTRY_FREEZE},
	{"drop", ENTRY_DROP},
};

static const size_t ACTION_COUNT = sizeof(ACTIONS) / sizeof(*ACTIONS);

/* ---- patterns ------------------------------------------------------------------------------------------------- */

/* The byte behind the set that begins at `set`, which is closed; *ret_holds: whether the byte is one of it. */
static const char *set_match(const char *set, unsigned char byte, bool *ret_holds)
{
	bool is_outside = set[1] == '!', holds = false;
	const char *first = set + 1 + is_outside, *c = first;

	do {
		unsigned char low = (unsigned char)*c, high = low;

		if (c[1] == '-' && c[2] != ']') {
			high = (unsigned char)c[2];
			c += 2;
		}
		holds |= byte >= low && byte <= high;
		c++;
	} while (*c != ']');
	*ret_holds = holds != is_outside;
	return c + 1;
}

/* The pattern behind its first element if that matches the byte, else NULL. last: the last ']' of the pattern or NULL.
 */
static const char *element_match(const char *pattern, const char *last, char byte)
{
	bool holds;

	/* A set holds something: "[]" begins a set with ']' in it. An unclosed one is a bracket. */
	if (*pattern == '[' && last && last > pattern + 1 + (pattern[1] == '!')) {
		const char *next = set_match(pattern, (unsigned char)byte, &holds);

		return holds ? next : NULL;
	}
	return *pattern == '?' || *pattern == byte ? pattern + 1 : NULL;
}

bool pattern_matches(const char *pattern, const char *name)
{
	const char *last = strrchr(pattern, ']'), *behind_star = NULL, *retry = NULL;

	/* Only the latest star is ever tried again: what an earlier one took more of, it can take instead. */
	while (*name) {
		const char *next;

		if (*pattern == '*') {
			behind_star = ++pattern;
			retry = name;
			continue;
		}
		next = *pattern ? element_match(pattern, last, *name) : NULL;
		if (next) {
			pattern = next;
			name++;
		} else if (behind_star) {
			pattern = behind_star;
			name = ++retry;
		} else {
			return false;
		}
	}
	return pattern[strspn(pattern, "*")] == '\0';
}

bool pattern_covers(const char *pattern, const char *other)
{
	return pattern_matches(pattern, other) && (!strpbrk(pattern, "?[") || !strpbrk(other, "*?"));
}

/* ---- reading -------------------------------------------------------------------------------------------------- */

/* Where in a specification something is wrong. */
struct place {
	const char *profile;
	uint32_t rule; /* counted from 1 */
};

/* Leaves the blanks at both ends out of a piece of a specification. */
static void piece_trim(const char **text, size_t *bytes)
{
	for (; *bytes > 0 && (**text == ' ' || **text == '\t'); (*bytes)--)
		(*text)++;
	while (*bytes > 0 && ((*text)[*bytes - 1] == ' ' || (*text)[*bytes - 1] == '\t'))
		(*bytes)--;
}

static int action_parse(const char *action, const struct place *place, enum schedule_entry *ret_entry,
			struct reason *reason)
{
	const char *names[sizeof(ACTIONS) / sizeof(*ACTIONS) + 1] = {NULL};

	for (size_t i = 0; i < ACTION_COUNT; i++) {
		names[i] = ACTIONS[i].name;
		if (typed_is(action, ACTIONS[i].name)) {
			*ret_entry = ACTIONS[i].entry;
			return 0;
		}
	}
	return reason_set(reason, STATUS_ESCHEDULE,
			  "profile '%s', rule %u: action '%s' is unknown;%s known: average, "
			  "average@DECAY, copy, freeze, drop",
			  place->profile, place->rule, action, nearest_hint(nearest_close(action, names)).text);
}

/* The DECAY of average@DECAY: one that the schedule can take. */
static int rule_decay_parse(const char *text, const struct schedule *schedule, const struct place *place,
			    struct profile_rule *rule, struct reason *reason)
{
	struct schedule changed;
	struct reason inner = {""};
	int code;

	if (rule->entry != ENTRY_AVERAGE)
		return reason_set(reason, STATUS_ESCHEDULE,
				  "profile '%s', rule %u: only 'average' takes a decay, as in "
				  "average@0.99=PATTERN",
				  place->profile, place->rule);
	if (!number_parse(text, &rule->decay))
		return reason_set(reason, STATUS_ESCHEDULE,
				  "profile '%s', rule %u: '%s' is not a decimal number; write average@0.99=PATTERN",
				  place->profile, place->rule, text);
	code = schedule_with_decay(schedule, rule->decay, &changed, &inner);
	if (code)
		return reason_set(reason, code, "profile '%s', rule %u: %s", place->profile, place->rule, inner.text);
	rule->has_decay = true;
	return 0;
}

static int pattern_parse(const char *text, size_t bytes, const struct place *place, struct profile_rule *rule,
			 struct reason *reason)
{
	if (bytes == 0)
		return reason_set(reason, STATUS_ESCHEDULE,
				  "profile '%s', rule %u has no pattern; write ACTION=PATTERN, for example copy=*.bias",
				  place->profile, place->rule);
	if (bytes > PATTERN_BYTES_MAX)
		return reason_set(
			reason, STATUS_ELIMIT,
			"profile '%s', rule %u: the pattern has %zu bytes, at most %d are allowed; shorten it "
			"with *",
			place->profile, place->rule, bytes, PATTERN_BYTES_MAX);
	/* What no tensor's name can hold is a mistake, and would reach logs and JSON. */
	if (tensor_name_check(text, bytes, NULL) != 0)
		return reason_set(reason, STATUS_ESCHEDULE,
				  "profile '%s', rule %u: the pattern must be UTF-8 without control characters",
				  place->profile, place->rule);
	memcpy(rule->pattern, text, bytes);
	rule->pattern[bytes] = '\0';
	return 0;
}

static int rule_parse(const char *text, size_t bytes, const struct profile *profile, struct profile_rule *ret_rule,
		      struct reason *reason)
{
	const struct place place = {.profile = profile->name, .rule = profile->rule_count + 1};
	const char *equals = bytes > 0 ? memchr(text, '=', bytes) : NULL, *pattern;
	size_t action_bytes, pattern_bytes;
	struct profile_rule rule = {.pattern = ""};
	char action[ACTION_BYTES_MAX + 1];
	char *at;
	int code;

	if (bytes == 0)
		return reason_set(
			reason, STATUS_ESCHEDULE,
			"profile '%s', rule %u is empty; remove the extra ';'",
			place.profile, place.rule);
	if (!equals)
		return reason_set(
			reason, STATUS_ESCHEDULE,
			"profile '%s', rule %u: '%.*s' has no '='; write ACTION=PATTERN, for example copy=*.bias",
			place.profile, place.rule, bytes < SHOWN_BYTES_MAX ? (int)bytes : SHOWN_BYTES_MAX, text);
	if (equals - text > ACTION_BYTES_MAX)
		return reason_set(
			reason, STATUS_ESCHEDULE,
			"profile '%s', rule %u: action '%.*s...' is unknown; known: average, average@DECAY, copy, "
			"freeze, drop",
			place.profile, place.rule, ACTION_BYTES_MAX, text);
	action_bytes = (size_t)(equals - text);
	pattern = equals + 1;
	pattern_bytes = bytes - action_bytes - 1;
	piece_trim(&text, &action_bytes);
	piece_trim(&pattern, &pattern_bytes);
	memcpy(action, text, action_bytes);
	action[action_bytes] = '\0';
	at = strchr(action, '@');
	if (at)
		*at++ = '\0';
	code = action_parse(action, &place, &rule.entry, reason);
	if (code == 0 && at)
		code = rule_decay_parse(at, &profile->schedule, &place, &rule, reason);
	if (code == 0)
		code = pattern_parse(pattern, pattern_bytes, &place, &rule, reason);
	if (code == 0)
		*ret_rule = rule;
	return code;
}

static int rules_parse(const char *text, size_t bytes, struct profile *profile, struct reason *reason)
{
	for (;;) {
		const char *end = bytes > 0 ? memchr(text, ';', bytes) : NULL;
		size_t rule_bytes = end ? (size_t)(end - text) : bytes;
		int code;

		if (profile->rule_count == RULE_COUNT_MAX)
			return reason_set(reason, STATUS_ELIMIT,
					  "profile '%s' has more than %d rules; let one pattern match more tensors",
					  profile->name, RULE_COUNT_MAX);
		code = rule_parse(text, rule_bytes, profile, &profile->rules[profile->rule_count], reason);
		if (code)
			return code;
		profile->rule_count++;
		if (!end)
			return 0;
		text = end + 1;
		bytes -= rule_bytes + 1;
	}
}

/* A schedule alone is often given where a profile is wanted. */
static bool is_schedule(const char *text, size_t bytes)
{
	char copy[SCHEDULE_BYTES_MAX + 1];
	struct schedule schedule;

	if (bytes > SCHEDULE_BYTES_MAX || memchr(text, '\0', bytes))
		return false;
	memcpy(copy, text, bytes);
	copy[bytes] = '\0';
	return schedule_parse(copy, &schedule, NULL) == 0;
}

/* The name and the schedule, from the text before the first ';'. */
static int head_parse(const char *text, size_t bytes, struct profile *profile, struct reason *reason)
{
	const char *equals = bytes > 0 ? memchr(text, '=', bytes) : NULL;
	char schedule[SCHEDULE_BYTES_MAX + 1];
	size_t name_bytes, schedule_bytes;
	int code;

	if (bytes > 0 && is_schedule(text, bytes))
		return reason_set(reason, equals ? STATUS_ENAME : STATUS_ESCHEDULE,
		                  "'%.*s' is a schedule without a profile name: write ema=%.*s",
				  (int)bytes, text, (int)bytes, text);
	if (!equals)
		return reason_set(reason, STATUS_ESCHEDULE,
				  "a profile must be written as name=schedule (for example ema=yolo:decay=0.9999), "
				  "but there is no '='");
	name_bytes = (size_t)(equals - text);
	schedule_bytes = bytes - name_bytes - 1;
	piece_trim(&text, &name_bytes);
	code = profile_name_check(text, name_bytes, reason);
	if (code)
		return code;
	memcpy(profile->name, text, name_bytes);
	if (schedule_bytes > SCHEDULE_BYTES_MAX)
		return reason_set(reason, STATUS_ESCHEDULE,
				  "profile '%s': the schedule has %zu bytes, at most %d are allowed; leave out a "
				  "key, or use fewer digits", profile->name,
				  schedule_bytes, SCHEDULE_BYTES_MAX);
	if (memchr(equals + 1, '\0', schedule_bytes))
		return reason_set(reason, STATUS_ESCHEDULE,
		                  "profile '%s': the schedule contains a NUL character; remove it", profile->name);
	memcpy(schedule, equals + 1, schedule_bytes);
	schedule[schedule_bytes] = '\0';
	return schedule_parse(schedule, &profile->schedule, reason);
}

int profile_parse(const char *specification, size_t bytes, struct profile *ret_profile, struct reason *reason)
{
	const char *rules = bytes > 0 ? memchr(specification, ';', bytes) : NULL;
	size_t head_bytes = rules ? (size_t)(rules - specification) : bytes;
	char canonical[PROFILE_BYTES_MAX + 1];
	struct profile profile = {0};
	int code;

	code = head_parse(specification, head_bytes, &profile, reason);
	if (code == 0 && rules)
		code = rules_parse(rules + 1, bytes - head_bytes - 1, &profile, reason);
	if (code)
		return code;
	/* What is accepted can be written: the text is what slots, files and answers carry. */
	if (profile_format(&profile, canonical, sizeof(canonical)) != 0)
		return reason_set(
			reason, STATUS_ELIMIT,
			"profile '%s' with its %u rules is longer than the limit of %d bytes; shorten its patterns "
			"with *",
			profile.name, profile.rule_count, PROFILE_BYTES_MAX);
	*ret_profile = profile;
	return 0;
}

/* ---- writing -------------------------------------------------------------------------------------------------- */

static void rule_format(const struct profile_rule *rule, char text[static RULE_BYTES_MAX + 1])
{
	char number[NUMBER_BYTES_MAX] = "";

	assert(rule->entry != ENTRY_FIRST);
	if (rule->has_decay)
		number_format(rule->decay, number);
	snprintf(text, RULE_BYTES_MAX + 1, "%s%s%s=%s", schedule_entry_name(rule->entry), rule->has_decay ? "@" : "",
		 number, rule->pattern);
}

int profile_format(const struct profile *profile, char *text, size_t text_capacity)
{
	char built[PROFILE_NAME_BYTES_MAX + 1 + SCHEDULE_BYTES_MAX + RULE_COUNT_MAX * (1 + RULE_BYTES_MAX) + 1];
	char schedule[SCHEDULE_BYTES_MAX + 1], rule[RULE_BYTES_MAX + 1];
	int code = schedule_format(&profile->schedule, schedule, sizeof(schedule));
	size_t used;

	if (code)
		return code;
	used = (size_t)snprintf(built, sizeof(built), "%s=%s", profile->name, schedule);
	for (uint32_t i = 0; i < profile->rule_count; i++) {
		rule_format(&profile->rules[i], rule);
		used += (size_t)snprintf(built + used, sizeof(built) - used, ";%s", rule);
	}
	/* Built first, so that the text is untouched where it does not fit. */
	if (used >= text_capacity)
		return STATUS_ELIMIT;
	memcpy(text, built, used + 1);
	return 0;
}

/* ---- comparing ------------------------------------------------------------------------------------------------ */

void profile_resume(struct profile *profile, const struct profile *before)
{
	const struct schedule_kind *kind = profile->schedule.kind;

	if (kind == before->schedule.kind && kind->done_key > 0)
		profile->schedule.values[kind->done_key - 1] = before->schedule.values[kind->done_key - 1];
}

static bool rules_equal(const struct profile_rule *a, const struct profile_rule *b)
{
	return a->entry == b->entry && a->has_decay == b->has_decay && (!a->has_decay || a->decay == b->decay) &&
	       strcmp(a->pattern, b->pattern) == 0;
}

static int rules_compare(const struct profile *here, const struct profile *model, struct reason *reason)
{
	char ours[RULE_BYTES_MAX + 1], theirs[RULE_BYTES_MAX + 1];

	for (uint32_t i = 0; i < here->rule_count && i < model->rule_count; i++) {
		if (rules_equal(&here->rules[i], &model->rules[i]))
			continue;
		rule_format(&here->rules[i], ours);
		rule_format(&model->rules[i], theirs);
		return reason_set(reason, STATUS_EPROFILE,
		                  "the EMA '%s' treats tensors differently than before: rule %u is %s in this job, "
		                  "but %s in the stored run",
				  here->name, i + 1, ours, theirs);
	}
	if (here->rule_count != model->rule_count)
		return reason_set(reason, STATUS_EPROFILE,
		                  "the EMA '%s' treats tensors differently than before: it has %u rules (such as "
		                  "copy=PATTERN) in this job, but %u in the stored run",
				  here->name, here->rule_count, model->rule_count);
	return 0;
}

static int profile_compare_one(const struct profile *here, const struct profile *model, struct reason *reason)
{
	char ours[SCHEDULE_BYTES_MAX + 1] = "?", theirs[SCHEDULE_BYTES_MAX + 1] = "?";

	if (strcmp(here->name, model->name) != 0)
		return reason_set(reason, STATUS_EPROFILE,
		                  "the EMA's profile name has changed: it is '%s' in this job, but '%s' in the "
		                  "stored run",
				  here->name, model->name);
	if (schedule_equal(&here->schedule, &model->schedule))
		return rules_compare(here, model, reason);
	schedule_format(&here->schedule, ours, sizeof(ours));
	schedule_format(&model->schedule, theirs, sizeof(theirs));
	return reason_set(reason, STATUS_EPROFILE,
	                  "the EMA '%s' has the schedule %s in this job, but %s in the stored run",
			  here->name, ours, theirs);
}

int profile_compare(const struct profile *here, uint32_t here_count, const struct profile *model, uint32_t model_count,
		    struct reason *reason)
{
	for (uint32_t i = 0; i < here_count && i < model_count; i++) {
		int code = profile_compare_one(&here[i], &model[i], reason);

		if (code)
			return code;
	}
	if (here_count != model_count)
		return reason_set(reason, STATUS_EPROFILE, "this job has %u profiles (EMAs), but the stored run has %u",
				  here_count, model_count);
	return 0;
}

/* ---- choosing ------------------------------------------------------------------------------------------------- */

static enum dtype shadow_dtype(const struct schedule *schedule, enum dtype dtype)
{
	switch (schedule->precision) {
	case PRECISION_AUTO:
	case PRECISION_MODEL:
		return dtype_shadow(dtype);
	case PRECISION_F32:
		return DTYPE_F32;
	case PRECISION_F64:
		return DTYPE_F64;
	}
	return dtype;
}

static bool rule_matches(const struct profile_rule *rule, const struct tensor *tensor, const char *name)
{
	return (tensor->is_marked && strcmp(rule->pattern, "@marked") == 0) || pattern_matches(rule->pattern, name);
}

struct profile_choice profile_choose(const struct profile *profile, const struct tensor *tensor)
{
	const bool is_float = dtype_is_float(tensor->dtype);
	struct profile_choice choice = {
		.entry = schedule_entry_default(&profile->schedule, is_float, tensor->is_buffer),
		.dtype = tensor->dtype,
		.rule = -1,
	};
	char name[TENSOR_NAME_BYTES_MAX + 1] = "";

	/* Rules are for whole tensors, whatever part of one a daemon has. */
	if (profile->rule_count > 0)
		memcpy(name, tensor->name, tensor_name_whole_bytes(tensor->name));
	for (uint32_t i = 0; i < profile->rule_count && choice.rule < 0; i++) {
		const struct profile_rule *rule = &profile->rules[i];

		if ((is_float || rule->entry != ENTRY_AVERAGE) && rule_matches(rule, tensor, name)) {
			choice.entry = rule->entry;
			choice.rule = (int32_t)i;
		}
	}
	if (choice.entry == ENTRY_AVERAGE)
		choice.dtype = shadow_dtype(&profile->schedule, tensor->dtype);
	return choice;
}

struct schedule profile_schedule(const struct profile *profile, int32_t rule)
{
	struct schedule schedule = profile->schedule;
	int code = 0;

	if (rule >= 0 && profile->rules[rule].has_decay)
		code = schedule_with_decay(&profile->schedule, profile->rules[rule].decay, &schedule, NULL);
	assert(code == 0); /* the parser accepts only decays that the schedule can take */
	return schedule;
}

static bool treat_alike(const struct profile *a, const struct profile *b, const struct tensor *tensor)
{
	const struct profile_choice here = profile_choose(a, tensor), there = profile_choose(b, tensor);
	const struct schedule ours = profile_schedule(a, here.rule), theirs = profile_schedule(b, there.rule);

	return here.entry == there.entry && (here.entry != ENTRY_AVERAGE || schedule_equal(&ours, &theirs));
}

bool profiles_treat_alike(const struct profile *a, const struct profile *b, uint32_t count, const struct manifest *manifest)
{
	for (uint32_t i = 0; i < count; i++) {
		if (strcmp(a[i].name, b[i].name) != 0 || !schedule_equal(&a[i].schedule, &b[i].schedule))
			return false;
		for (uint32_t t = 0; t < manifest->tensor_count; t++)
			if (!treat_alike(&a[i], &b[i], &manifest->tensors[t]))
				return false;
	}
	return true;
}

bool profiles_drop(const struct profile *profiles, uint32_t count, const struct tensor *tensor)
{
	for (uint32_t p = 0; p < count; p++)
		if (profile_choose(&profiles[p], tensor).entry != ENTRY_DROP)
			return false;
	return count > 0;
}

uint32_t profiles_dropped(const struct profile *profiles, uint32_t count, const struct manifest *manifest)
{
	uint64_t sum = 0;

	for (const struct tensor *tensor = manifest->tensors; tensor < manifest->tensors + manifest->tensor_count; tensor++)
		if (tensor->element_count * dtype_bytes(tensor->dtype) >= FROZEN_BYTES_MIN && profiles_drop(profiles, count, tensor))
			sum += layout_checksum(tensor->name, strlen(tensor->name));
	return sum ? (uint32_t)sum | 1 : 0;
}

bool profile_is_posthoc(const char *name)
{
	return strncmp(name, "posthoc-", strlen("posthoc-")) == 0;
}
