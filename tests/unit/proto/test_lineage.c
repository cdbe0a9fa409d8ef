/*
 * Which versions are in the past of which.
 */
#include "proto/util/lineage.h"

#include <check.h>
#include <string.h>

#include "tests/run_suite.h"

#define A "000000000000000a"
#define B "000000000000000b"
#define C "000000000000000c"
#define D "000000000000000d"

static struct lineage parsed(const char *text)
{
	struct lineage lineage;

	ck_assert_msg(lineage_parse(text, strlen(text), &lineage), "%s", text);
	return lineage;
}

static void text_is(const struct lineage *lineage, const char *expected)
{
	char text[LINEAGE_TEXT_BYTES];

	lineage_format(lineage, text);
	ck_assert_str_eq(text, expected);
	ck_assert(lineage_is_valid(lineage));
}

static const struct {
	const char *lineage;
	uint64_t branch, step;
	bool has;
} pasts[] = {
	{"", 0xa, 0, false},
	{A, 0xa, 30, true},
	{A, 0xb, 30, false},
	{A, 0, 30, false},
	{A ":10," B, 0xa, 10, true},  /* the version that it went back to */
	{A ":10," B, 0xa, 11, false}, /* abandoned or lost */
	{A ":10," B, 0xb, 11, true},
	{A ":10," B, 0xc, 11, false}, /* a sibling */
	{A ":10," B ":20," C, 0xa, 5, true},
	{A ":10," B ":20," C, 0xb, 20, true},
	{A ":10," B ":20," C, 0xb, 21, false},
	{A ":10," A ":20," C, 0xa, 15, true},
};

START_TEST(a_version_is_in_the_past_up_to_the_fork_of_its_branch)
{
	const struct lineage lineage = parsed(pasts[_i].lineage);

	ck_assert_int_eq(lineage_has(&lineage, pasts[_i].branch, pasts[_i].step), pasts[_i].has);
}
END_TEST

static const struct {
	const char *one, *other;
	uint64_t step, shared;
} shares[] = {
	{A, A, 30, 30},
	{A, B, 30, NO_STEP},
	{A, "", 30, NO_STEP},
	{A, A ":10," B, 30, 10},
	{A, A ":10," B, 5, 5},
	{A ":0," B, A ":10," C, 30, 0},
	{A ":10," B, A ":10," C, 30, 10},
	{A ":10," B ":20," C, A ":10," B ":25," D, 30, 20},
	{A ":10," B ":20," C, A ":15," D, 30, 10}, /* no run of the linking branch is needed */
	{B ":20," C, A ":10," B, 30, 20},          /* one has forgotten its first branch */
	{A ":10," A ":20," C, A, 30, 20},
};

START_TEST(two_pasts_share_the_steps_before_they_part)
{
	const struct lineage one = parsed(shares[_i].one), other = parsed(shares[_i].other);

	ck_assert_uint_eq(lineage_shared(&one, &other, shares[_i].step), shares[_i].shared);
	ck_assert_uint_eq(lineage_shared(&other, &one, shares[_i].step), shares[_i].shared);
}
END_TEST

START_TEST(a_fork_drops_the_branches_after_its_step)
{
	struct lineage lineage = parsed(A ":10," B ":20," C);

	lineage_fork(&lineage, 0xd, 20, 0);
	text_is(&lineage, A ":10," B ":20," D);
	lineage_fork(&lineage, 0xc, 10, 0);
	text_is(&lineage, A ":10," C);
	ck_assert_uint_eq(lineage_branch(&lineage, 10), 0xa);
	ck_assert_uint_eq(lineage_branch(&lineage, 11), 0xc);
	ck_assert_uint_eq(lineage_fork_step(&lineage), 10);
}
END_TEST

START_TEST(abandoned_versions_stay_so_when_the_run_is_loaded_again)
{
	struct lineage lineage = parsed(A);

	lineage_fork(&lineage, 0xb, 10, 31);
	lineage_fork(&lineage, 0xc, 10, 0);
	lineage_fork(&lineage, 0xd, 15, 0);
	ck_assert(lineage_abandons(&lineage, 30, 11));
	ck_assert(!lineage_abandons(&lineage, 10, 10));
	ck_assert(!lineage_abandons(&lineage, 32, 11));
}
END_TEST

START_TEST(a_lost_step_may_be_the_runs_own_until_it_is_computed_again)
{
	struct lineage lineage = parsed(A);

	lineage_fork(&lineage, 0xb, 30, 0);
	ck_assert(lineage_may_have(&lineage, 0xa, 50));
	ck_assert(!lineage_may_have(&lineage, 0xc, 30));
	ck_assert(!lineage_extend(&lineage, 30));
	ck_assert(lineage_extend(&lineage, 45));
	ck_assert(!lineage_extend(&lineage, 46));
	ck_assert(lineage_may_have(&lineage, 0xa, 44));
	ck_assert(!lineage_may_have(&lineage, 0xa, 45));
}
END_TEST

START_TEST(a_restored_state_brings_its_lost_branches_and_no_others)
{
	const struct lineage state = parsed(A ":40," C);
	struct lineage lineage = parsed(A ":30," B);

	lineage_fork(&lineage, 0xd, 30, 36);
	lineage_join(&lineage, &state, 30);
	lineage_fork(&lineage, 0xd, 50, 0);
	text_is(&lineage, A ":30," A ":40," C ":50," D);
	ck_assert(lineage_has(&lineage, 0xa, 40) && lineage_has(&lineage, 0xc, 50));
	ck_assert(!lineage_may_have(&lineage, 0xb, 35) && !lineage_may_have(&lineage, 0xa, 45));
	ck_assert(lineage_abandons(&lineage, 35, 35));
}
END_TEST

START_TEST(the_steps_of_forgotten_branches_are_not_taken_for_foreign_ones)
{
	struct lineage lineage = {.count = 0};
	char text[LINEAGE_TEXT_BYTES];

	for (uint64_t i = 1; i <= 2 * BRANCH_COUNT_MAX; i++) {
		lineage_fork(&lineage, i, UINT64_MAX - 1000 + i, 0);
		ck_assert(lineage_extend(&lineage, UINT64_MAX - 999 + i));
	}
	ck_assert_uint_eq(lineage.count, BRANCH_COUNT_MAX);
	ck_assert(!lineage_has(&lineage, 1, 5) && lineage_may_have(&lineage, 1, 5));
	lineage_format(&lineage, text);
	ck_assert_uint_eq(parsed(text).count, BRANCH_COUNT_MAX);
}
END_TEST

static const char *const malformed[] = {
	"a", A ":10", A ":10,", A "," B, A ":-1," B, A ":10," B ":10," C, A ": 1," B, "0000000000000000", A " ",
};

START_TEST(other_texts_are_refused)
{
	struct lineage lineage;

	ck_assert(!lineage_parse(malformed[_i], strlen(malformed[_i]), &lineage));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("lineage");

	tcase_add_loop_test(tcase, a_version_is_in_the_past_up_to_the_fork_of_its_branch, 0,
			    sizeof pasts / sizeof pasts[0]);
	tcase_add_loop_test(tcase, two_pasts_share_the_steps_before_they_part, 0, sizeof shares / sizeof shares[0]);
	tcase_add_test(tcase, a_fork_drops_the_branches_after_its_step);
	tcase_add_test(tcase, abandoned_versions_stay_so_when_the_run_is_loaded_again);
	tcase_add_test(tcase, a_lost_step_may_be_the_runs_own_until_it_is_computed_again);
	tcase_add_test(tcase, a_restored_state_brings_its_lost_branches_and_no_others);
	tcase_add_test(tcase, the_steps_of_forgotten_branches_are_not_taken_for_foreign_ones);
	tcase_add_loop_test(tcase, other_texts_are_refused, 0, sizeof malformed / sizeof malformed[0]);
	return run_suite(suite_of(tcase));
}
