/*
 * Rules out of order, and numbers that are usual elsewhere. See profile_doubt.h.
 */
#include "proto/schedule/profile_doubt.h"

#include "proto/schedule/profile.h"
#include "proto/util/quantity.h"

#include <stdio.h>
#include <string.h>

#define DECAY_MIN 0.1 /* a smaller one keeps nearly nothing of the average */

/*
 * Whether a number with a point may be meant as thousands: one without it can be used, too. People round those, and a program that
 * means 2.125 writes no 0 at its end.
 */
static bool point_is_doubtful(const char *name, const char *specification, size_t bytes, struct reason *ret_why)
{
	char text[PROFILE_BYTES_MAX + 1];
	struct profile unused;

	snprintf(text, sizeof(text), "%.*s", (int)bytes, specification);
	text[strcspn(text, ";")] = '\0';
	for (char *equals = strchr(text, '='); equals; equals = strchr(equals + 1, '=')) {
		char *point = strchr(equals, '.'), found[16];

		if (!quantity_is_ambiguous(equals + 1) || point[3] != '0')
			continue;
		snprintf(found, sizeof(found), "%.*s", (int)strcspn(equals + 1, ", "), equals + 1);
		memmove(point, point + 1, strlen(point));
		if (profile_parse(text, strlen(text), &unused, NULL) == 0) {
			reason_set(ret_why, 0,
			           "%s: the '.' in %s was read as a decimal point; if it is a thousands separator, "
			           "remove it",
			           name, found);
			return true;
		}
		memmove(point + 1, point, strlen(point) + 1);
		*point = '.';
	}
	return false;
}

/* Other programs give the part that the new weights have: 0.0001 for 0.9999. */
static bool decay_is_doubtful(const char *name, const struct schedule *schedule, struct reason *ret_why)
{
	for (uint32_t i = 0; i < schedule->kind->key_count; i++) {
		const double decay = schedule->values[i];

		if (strcmp(schedule->kind->keys[i].name, "decay") != 0 || !(decay > 0 && decay <= DECAY_MIN))
			continue;
		reason_set(ret_why, 0,
		           "%s: decay=%.6g is so low that the EMA is almost the raw weights. If you meant the share "
		           "of the new weights in each update, write decay=%.6g", name, decay, 1 - decay);
		return true;
	}
	return false;
}

/* The first rule that matches a tensor applies. */
static bool rule_is_hidden(const struct profile *profile, uint32_t rule, struct reason *ret_why)
{
	const struct profile_rule *hidden = &profile->rules[rule];

	for (uint32_t i = 0; i < rule; i++) {
		const struct profile_rule *before = &profile->rules[i];

		if (!pattern_covers(before->pattern, hidden->pattern))
			continue;
		if (before->entry == hidden->entry && before->decay == hidden->decay)
			return false;
		/* `average` leaves integers to later rules. */
		if (before->entry == ENTRY_AVERAGE && hidden->entry != ENTRY_AVERAGE)
			reason_set(ret_why, 0,
			           "%s: rule %u (%.40s) applies only to integer tensors, because rule %u (%.40s) "
			           "matches the floating-point tensors first: swap the two rules",
			           profile->name, rule + 1, hidden->pattern, i + 1, before->pattern);
		else
			reason_set(ret_why, 0,
			           "%s: rule %u (%.40s) is never used, because rule %u (%.40s) matches all its "
			           "tensors: swap the two rules",
			           profile->name, rule + 1, hidden->pattern, i + 1, before->pattern);
		return true;
	}
	return false;
}

bool profile_is_doubtful(const char *specification, size_t bytes, struct reason *ret_why)
{
	struct profile profile;

	if (profile_parse(specification, bytes, &profile, NULL) != 0)
		return false;
	for (uint32_t rule = 0; rule < profile.rule_count; rule++) {
		if (rule_is_hidden(&profile, rule, ret_why))
			return true;
	}
	return decay_is_doubtful(profile.name, &profile.schedule, ret_why) ||
	       point_is_doubtful(profile.name, specification, bytes, ret_why);
}

/* What stands in expressions, or in quotes, and in no tensor's name; NULL: nothing. No name begins with a '.'. */
static const char *expression_find(const char *pattern)
{
	return strchr(".(\"'", *pattern) ? pattern : strpbrk(pattern, "^$|\\{+");
}

bool profile_has_expression(const char *specification, size_t bytes, struct reason *ret_why)
{
	struct profile profile;

	if (profile_parse(specification, bytes, &profile, NULL) != 0)
		return false;
	for (uint32_t i = 0; i < profile.rule_count; i++) {
		const char *pattern = profile.rules[i].pattern, *found = expression_find(pattern);

		if (!found)
			continue;
		reason_set(ret_why, 0,
		           "%s: rule %u (%.40s): '%c' is matched literally, because patterns are globs, not regular "
		           "expressions: use *, ?, [a-z] and [!a-z]",
		           profile.name, i + 1, pattern, *found);
		return true;
	}
	return false;
}
