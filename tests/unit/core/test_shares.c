/*
 * Shares: no user takes all, whoever comes finds something, and what is refused is said with its limit.
 */
#include "daemon/core/common/shares.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include "tests/run_suite.h"
#include "tests/unit/failing_heap.h"

enum { MAX = 1000 };

static struct shares shares;
static struct reason reason;

/* uid -1: over the network, with the token of that name, if it has one. */
static struct share share_of(int64_t uid, const char *name)
{
	struct peer peer = { .uid = uid, .remote = uid < 0, .refused = 8 };
	struct share share;

	strcpy(peer.name, name);
	ck_assert_int_eq(share_begin(&share, &shares, &peer), 0);
	return share;
}

/* Takes one request after the other until one is refused. Returns how many there were. */
static uint64_t take_all(struct share *share)
{
	uint64_t before = share->held[SHARE_WAITS];

	while (share_take(share, SHARE_WAITS, 1, MAX, &reason) == 0)
		;
	return share->held[SHARE_WAITS] - before;
}

START_TEST(one_user_takes_half_and_leaves_something_for_everybody)
{
	struct share greedy = share_of(1, ""), again = share_of(1, ""), other = share_of(2, ""), more[50];

	ck_assert_uint_eq(take_all(&greedy), MAX / 2);
	ck_assert_str_eq(reason.text, "you have used up your share of the daemon (waiting-max): 500 requests of uid 1 "
	                 "are waiting already. Try again later, or run fewer clients");
	/* A further connection gives a user no further share. */
	ck_assert_uint_eq(take_all(&again), 0);
	ck_assert_uint_eq(take_all(&other), MAX / 4);
	for (int i = 0; i < 50; i++) {
		more[i] = share_of(100 + i, "");
		ck_assert_int_eq(share_take(&more[i], SHARE_WAITS, 1, MAX, &reason), 0);
	}
	for (int i = 0; i < 50; i++)
		share_end(&more[i]);
	share_end(&greedy);
	ck_assert_uint_eq(shares.held[SHARE_WAITS], MAX / 4);
	ck_assert_uint_gt(take_all(&again), 0);
	share_end(&again);
	share_end(&other);
	ck_assert_uint_eq(shares.held[SHARE_WAITS], 0);
	ck_assert(LIST_EMPTY(&shares.users));
}
END_TEST

START_TEST(the_network_leaves_a_quarter_to_this_host)
{
	struct share peers[30], local = share_of(1, "");
	char name[8];

	for (int i = 0; i < 30; i++) {
		snprintf(name, sizeof name, i == 0 ? "" : "t%d", i);
		peers[i] = share_of(-1, name);
		(void)take_all(&peers[i]);
	}
	ck_assert_uint_eq(peers[0].held[SHARE_WAITS], MAX / 2);
	ck_assert_uint_eq(shares.held[SHARE_WAITS], MAX - MAX / 4);
	ck_assert_str_eq(reason.text, "the daemon is busy: 750 requests are waiting already, and the limit is 750 (for remote clients, three quarters of waiting-max): try "
	                              "again later");
	ck_assert_uint_eq(take_all(&local), MAX / 8);
	for (int i = 0; i < 30; i++)
		share_end(&peers[i]);
	share_end(&local);
}
END_TEST

START_TEST(who_may_do_everything_may_take_all)
{
	const struct peer peer = { .uid = 0 };
	struct share root;

	ck_assert_int_eq(share_begin(&root, &shares, &peer), 0);
	ck_assert_uint_eq(take_all(&root), MAX);
	ck_assert_str_eq(reason.text, "the daemon is busy: 1000 requests are waiting already, and the limit is 1000 (waiting-max): try again later");
	share_end(&root);
}
END_TEST

START_TEST(the_first_of_a_user_gets_what_is_there)
{
	struct share first = share_of(-1, ""), second = share_of(2, "");

	/* The first user, here from another host, gets all. When he gives half of it back, the second gets that. */
	ck_assert_int_eq(share_take(&first, SHARE_BODY_BYTES, MAX, MAX, &reason), 0);
	ck_assert_int_eq(share_take(&second, SHARE_BODY_BYTES, 10, MAX, &reason), STATUS_EBUSY);
	ck_assert_ptr_nonnull(strstr(reason.text, "(receiving-max), with no room for 10 more"));
	share_give(&first, SHARE_BODY_BYTES, MAX / 2);
	ck_assert_int_eq(share_take(&second, SHARE_BODY_BYTES, MAX / 2, MAX, &reason), 0);
	share_end(&first);
	share_end(&second);
}
END_TEST

START_TEST(what_is_held_goes_along_with_a_name)
{
	const struct peer known = { .uid = -1, .remote = true, .name = "alice" };
	struct share peer = share_of(-1, ""), stranger = share_of(-1, "");
	int error;

	ck_assert_uint_eq(take_all(&peer), MAX / 2);
	ck_assert_uint_eq(take_all(&stranger), 0);
	ck_assert_int_eq(share_move(&peer, &known), 0);
	ck_assert_uint_eq(peer.held[SHARE_WAITS], MAX / 2);
	ck_assert_uint_eq(take_all(&stranger), MAX / 4);
	ck_assert_uint_eq(take_all(&peer), 0);
	ck_assert_ptr_nonnull(strstr(reason.text, "750 requests are waiting already"));
	failing_heap_arm(1, true);
	error = share_move(&peer, &(struct peer){ .uid = 7 });
	failing_heap_disarm();
	ck_assert_int_eq(error, -ENOMEM);
	ck_assert_uint_eq(peer.held[SHARE_WAITS], MAX / 2);
	share_end(&stranger);
	share_end(&peer);
	ck_assert_uint_eq(shares.held[SHARE_WAITS], 0);
}
END_TEST

static void forget(void)
{
	shares_finish(&shares);
}

int main(void)
{
	TCase *tcase = tcase_create("shares");

	tcase_add_checked_fixture(tcase, NULL, forget);
	tcase_add_test(tcase, one_user_takes_half_and_leaves_something_for_everybody);
	tcase_add_test(tcase, the_network_leaves_a_quarter_to_this_host);
	tcase_add_test(tcase, who_may_do_everything_may_take_all);
	tcase_add_test(tcase, the_first_of_a_user_gets_what_is_there);
	tcase_add_test(tcase, what_is_held_goes_along_with_a_name);
	return run_suite_as(suite_of(tcase), CK_FORK); /* what a test changes stays in its process */
}
