/*
 * Profiles that can be used and may be meant otherwise, and those that leave no doubt.
 */
#include "proto/schedule/profile_doubt.h"
#include "tests/run_suite.h"

#include <check.h>
#include <stdio.h>
#include <string.h>

static const struct {
	const char *profile, *why;
} doubtful[] = {
	{ "ema=yolo;copy=*.bias;drop=*.bias",
	  "ema: rule 2 (*.bias) is never used, because rule 1 (*.bias) matches all its "
	  "tensors: swap the two rules" },
	{ "ema=yolo;freeze=head.*;copy=*;drop=fc.*", "rule 3 (fc.*) is never used, because rule 2 (*)" },
	{ "ema=yolo;average@0.9=*.bias;average@0.99=*.bias", "rule 2 (*.bias) is never used" },
	{ "ema=yolo;average=*;copy=*", "integer" },
	{ "ema=yolo:decay=0.0001", "ema: decay=0.0001 is so low that the EMA is almost the raw weights" },
	{ "ema=yolo:decay=0.0001", "write decay=0.9999" },
	{ "ema=yolo:tau=2.000", "ema: the '.' in 2.000 was read as a decimal point; if it is a thousands" },
	{ "ema=yolo:decay=0.999, tau=16.500;copy=*.bias", "the '.' in 16.500 was read as a decimal point; if it is a" },
};

START_TEST(what_may_be_meant_otherwise_is_told)
{
	struct reason why = { "" };

	ck_assert(profile_is_doubtful(doubtful[_i].profile, strlen(doubtful[_i].profile), &why));
	ck_assert_msg(strstr(why.text, doubtful[_i].why) != NULL, "%s", why.text);
}
END_TEST

static const char *const certain[] = {
	"ema=yolo",
	"ema=yolo:decay=0.5,tau=2000.5",
	"ema=yolo:decay=1.000", /* no decay is 1000 */
	"ema=yolo:decay=0",
	"ema=yolo:tau=0.125",
	"ema=yolo:tau=2.125",
	"ema=yolo;copy=1.000",
	"ema=yolo;copy=*.bias;copy=*.bias",
	"ema=yolo;copy=*.bias;drop=*",
	"ema=yolo;copy=fc.bias;drop=*.bias",
	"ema=no-schedule", /* which is told elsewhere */
};

START_TEST(what_is_certain_is_no_doubt)
{
	struct reason why = { "" };

	ck_assert_msg(!profile_is_doubtful(certain[_i], strlen(certain[_i]), &why), "%s", why.text);
}
END_TEST

START_TEST(an_expression_in_a_rule_is_told_with_what_was_taken_as_a_letter)
{
	static const struct {
		const char *pattern, *found;
	} expressions[] = {
		{ "^layer.*", "'^'" }, { "layer.*$", "'$'" }, { ".*bias", "'.'" }, { "layer\\.0.*", "'\\'" }, { "(bn|norm).*", "'('" },
		{ "bn|norm", "'|'" }, { "layer.[^0]", "'^'" }, { "layer.[0-9]+", "'+'" }, { "'*.bias'", "'''" },
	};
	static const char *const patterns[] = {
		"layer.*", "*", "*.bias", "layer.[0-9]*.bias", "layer.[!0].?", "params/Dense_0/kernel:0", "*['bias']", "block(1).w", "a-b.c d",
	};
	char profile[64];
	struct reason why = { "" };

	for (size_t i = 0; i < sizeof expressions / sizeof expressions[0]; i++) {
		snprintf(profile, sizeof profile, "ema=yolo;drop=head.*;copy=%s", expressions[i].pattern);
		ck_assert_msg(profile_has_expression(profile, strlen(profile), &why), "%s", profile);
		ck_assert_msg(strstr(why.text, "ema: rule 2 (") && strstr(why.text, expressions[i].found), "%s", why.text);
	}
	for (size_t i = 0; i < sizeof patterns / sizeof patterns[0]; i++) {
		snprintf(profile, sizeof profile, "ema=yolo;copy=%s", patterns[i]);
		ck_assert_msg(!profile_has_expression(profile, strlen(profile), &why), "%s", why.text);
	}
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("profile_doubt");

	tcase_add_loop_test(tests, what_may_be_meant_otherwise_is_told, 0, sizeof doubtful / sizeof doubtful[0]);
	tcase_add_loop_test(tests, what_is_certain_is_no_doubt, 0, sizeof certain / sizeof certain[0]);
	tcase_add_test(tests, an_expression_in_a_rule_is_told_with_what_was_taken_as_a_letter);
	return run_suite(suite_of(tests));
}
