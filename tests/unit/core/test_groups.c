/*
 * The groups of users: who is waited for, when the host is asked again, and what an answer that does not come changes.
 */
#include "daemon/core/common/groups.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <stdlib.h>

enum { ALICE = 2001, BOB = 2002 };

static struct groups groups;

static enum groups_state ask(uint32_t uid, uint64_t now_ms, size_t *ret_count)
{
	const uint32_t *ids;

	return groups_of(&groups, uid, now_ms, &ids, ret_count);
}

static bool answer(uint32_t uid, uint64_t now_ms, int error, uint32_t first, size_t count)
{
	uint32_t *ids = error ? NULL : malloc((count + 1) * sizeof *ids);

	for (size_t i = 0; ids && i < count; i++)
		ids[i] = first + (uint32_t)i;
	return groups_learn(&groups, uid, now_ms, error, ids, count);
}

START_TEST(a_user_is_asked_about_once_and_waits_alone)
{
	uint32_t uid = 0;
	size_t count;

	ck_assert_int_eq(ask(ALICE, 1000, &count), GROUPS_ASKED);
	ck_assert(groups_next(&groups, 1000, &uid));
	ck_assert_uint_eq(uid, ALICE);
	ck_assert_int_eq(ask(ALICE, 1100, &count), GROUPS_ASKED);
	ck_assert(!groups_next(&groups, 1100, &uid));
	/* A question about Bob does not wait for the one about Alice. */
	ck_assert_int_eq(ask(BOB, 1100, &count), GROUPS_ASKED);
	ck_assert(groups_next(&groups, 1100, &uid));
	ck_assert_uint_eq(uid, BOB);
	ck_assert(answer(BOB, 1101, 0, 7, 2));
	ck_assert_int_eq(ask(BOB, 1101, &count), GROUPS_KNOWN);
	ck_assert_uint_eq(count, 2);
	ck_assert_int_eq(ask(ALICE, 1101, &count), GROUPS_ASKED);
}
END_TEST

START_TEST(an_answer_that_does_not_come_is_waited_for_so_long)
{
	uint32_t uid;
	size_t count;

	ck_assert_int_eq(ask(ALICE, 0, &count), GROUPS_ASKED);
	ck_assert(groups_next(&groups, 0, &uid));
	ck_assert_int_eq(ask(ALICE, GROUPS_LATE_MS - 1, &count), GROUPS_ASKED);
	ck_assert_int_eq(ask(ALICE, GROUPS_LATE_MS, &count), GROUPS_LATE);
	/* A late answer still counts. */
	ck_assert(answer(ALICE, GROUPS_LATE_MS + 1, 0, 7, 1));
	ck_assert_int_eq(ask(ALICE, GROUPS_LATE_MS + 1, &count), GROUPS_KNOWN);
}
END_TEST

START_TEST(answers_are_renewed_and_changes_are_told)
{
	uint32_t uid;
	size_t count;

	(void)ask(ALICE, 0, &count);
	ck_assert(groups_next(&groups, 0, &uid));
	ck_assert(answer(ALICE, 0, 0, 7, 2));
	ck_assert(!groups_next(&groups, GROUPS_RENEW_MS_MIN - 1, &uid));
	ck_assert(groups_next(&groups, GROUPS_RENEW_MS_MIN, &uid));
	ck_assert(!answer(ALICE, GROUPS_RENEW_MS_MIN, 0, 7, 2));
	ck_assert(groups_next(&groups, 2 * GROUPS_RENEW_MS_MIN, &uid));
	/* The former answer counts until there is another one. */
	ck_assert_int_eq(ask(ALICE, 2 * GROUPS_RENEW_MS_MIN, &count), GROUPS_KNOWN);
	ck_assert(!answer(ALICE, 2 * GROUPS_RENEW_MS_MIN, -EIO, 0, 0));
	ck_assert_int_eq(ask(ALICE, 2 * GROUPS_RENEW_MS_MIN, &count), GROUPS_KNOWN);
	ck_assert_uint_eq(count, 2);
	ck_assert(groups_next(&groups, 3 * GROUPS_RENEW_MS_MIN, &uid));
	ck_assert(answer(ALICE, 3 * GROUPS_RENEW_MS_MIN, 0, 8, 1));
	ck_assert_int_eq(ask(ALICE, 3 * GROUPS_RENEW_MS_MIN, &count), GROUPS_KNOWN);
	ck_assert_uint_eq(count, 1);
}
END_TEST

START_TEST(a_host_that_takes_long_is_asked_seldom_and_nobody_for_ever)
{
	const uint64_t took_ms = 1000, then_ms = took_ms + took_ms * GROUPS_RENEW_FACTOR;
	uint32_t uid;
	size_t count;

	(void)ask(ALICE, 0, &count);
	ck_assert(groups_next(&groups, 0, &uid));
	ck_assert(answer(ALICE, took_ms, 0, 7, 2));
	ck_assert(!groups_next(&groups, then_ms - 1, &uid));
	ck_assert(groups_next(&groups, then_ms, &uid));
	ck_assert(!answer(ALICE, then_ms, 0, 7, 2));
	ck_assert(!groups_next(&groups, GROUPS_KEEP_MS, &uid));
	ck_assert(LIST_EMPTY(&groups.users));
}
END_TEST

static void forget(void)
{
	groups_finish(&groups);
}

int main(void)
{
	TCase *tcase = tcase_create("groups");

	tcase_add_checked_fixture(tcase, NULL, forget);
	tcase_add_test(tcase, a_user_is_asked_about_once_and_waits_alone);
	tcase_add_test(tcase, an_answer_that_does_not_come_is_waited_for_so_long);
	tcase_add_test(tcase, answers_are_renewed_and_changes_are_told);
	tcase_add_test(tcase, a_host_that_takes_long_is_asked_seldom_and_nobody_for_ever);
	return run_suite(suite_of(tcase));
}
