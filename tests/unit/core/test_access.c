/*
 * Who is let into what.
 */
#include "daemon/core/config/access.h"
#include "tests/run_suite.h"

#include <check.h>

enum { OWN = 500, READ = 1 << ACCESS_READ, PUSH = 1 << ACCESS_PUSH, ADMIN = 1 << ACCESS_ADMIN };

/* One rule set: users and groups of read, push and admin; 0 for none. */
struct rules_row {
	uint32_t users[3], groups[3];
};

static struct access_rules rules_of(const struct rules_row *row)
{
	struct access_rules rules = { 0 };

	for (int i = 0; i < 3; i++) {
		rules.users[ACCESS_READ + i].count = row->users[i] != 0;
		rules.users[ACCESS_READ + i].ids[0] = row->users[i];
		rules.groups[ACCESS_READ + i].count = row->groups[i] != 0;
		rules.groups[ACCESS_READ + i].ids[0] = row->groups[i];
	}
	return rules;
}

static const struct {
	struct rules_row rules;
	int64_t uid, gid;
	uint32_t group; /* a further one */
	uint32_t refused;
} rows[] = {
	/* Nothing is said: everybody reads and pushes. */
	{ { { 0 }, { 0 } }, 1001, 1001, 9, ADMIN },
	{ { { 0 }, { 0 } }, -1, -1, 9, ADMIN },
	{ { { 0 }, { 0 } }, OWN, 1, 9, 0 },
	{ { { 0 }, { 0 } }, 0, 0, 9, 0 },
	/* The daemon's own user and root are let in whatever the lists say. */
	{ { { 7, 7, 7 }, { 0 } }, OWN, 1, 9, 0 },
	{ { { 7, 7, 7 }, { 0 } }, 0, 0, 9, 0 },
	/* A list closes its class, and nothing else. */
	{ { { 1001, 0, 0 }, { 0 } }, 1001, 1, 9, ADMIN },
	{ { { 1001, 7, 0 }, { 0 } }, 1002, 1, 9, READ | PUSH | ADMIN },
	{ { { 0, 1001, 0 }, { 0 } }, 1001, 1, 9, ADMIN },
	{ { { 0, 1001, 0 }, { 0 } }, 1002, 1, 9, PUSH | ADMIN },
	/* Who is listed for a class gets those below it. */
	{ { { 7, 1001, 0 }, { 0 } }, 1001, 1, 9, ADMIN },
	{ { { 7, 7, 1001 }, { 0 } }, 1001, 1, 9, 0 },
	{ { { 7, 7, 1001 }, { 0 } }, 7, 1, 9, ADMIN },
	{ { { 7, 7, 1001 }, { 0 } }, 1002, 1, 9, READ | PUSH | ADMIN },
	/* Groups: the peer's own, and its further ones. */
	{ { { 0 }, { 0, 2001, 0 } }, 1001, 2001, 9, ADMIN },
	{ { { 0 }, { 0, 2001, 0 } }, 1001, 1, 2001, ADMIN },
	{ { { 0 }, { 0, 2001, 0 } }, 1001, 1, 9, PUSH | ADMIN },
	{ { { 0 }, { 2001, 7, 0 } }, 1001, 1, 9, READ | PUSH | ADMIN },
	{ { { 0 }, { 0, 0, 2001 } }, 1001, 1, 2001, 0 },
	/* A number of a user is none of a group. */
	{ { { 0, 2001, 0 }, { 0 } }, 1001, 2001, 2001, PUSH | ADMIN },
	/* Whoever may train reads their own runs, whatever the list of readers says. */
	{ { { 1001, 0, 0 }, { 0 } }, 1002, 1, 9, ADMIN },
	/* A peer that is not known is on no list. */
	{ { { 7, 7, 7 }, { 7, 7, 7 } }, -1, -1, 9, READ | PUSH | ADMIN },
};

START_TEST(a_peer_is_let_into_what_the_lists_say)
{
	struct access_rules rules = rules_of(&rows[_i].rules);
	struct access_peer peer = { .uid = rows[_i].uid, .gid = rows[_i].gid, .groups = &rows[_i].group, .group_count = 1 };

	ck_assert_uint_eq(access_refused(&rules, OWN, &peer) & (READ | PUSH | ADMIN), rows[_i].refused);
}
END_TEST

START_TEST(groups_are_wanted_where_a_list_has_some)
{
	struct access_rules rules = { 0 };

	ck_assert(!access_wants_groups(&rules));
	rules.users[ACCESS_PUSH].count = 1;
	ck_assert(!access_wants_groups(&rules));
	rules.groups[ACCESS_ADMIN].count = 1;
	ck_assert(access_wants_groups(&rules));
}
END_TEST

START_TEST(only_a_list_lets_a_class_reach_the_runs_of_others)
{
	const uint32_t read = ACCESS_OWN_ONLY(ACCESS_READ), push = ACCESS_OWN_ONLY(ACCESS_PUSH);
	const struct access_rules none = { 0 }, lists = rules_of(&(struct rules_row){ { 1, 2, 3 }, { 0 } });
	const uint32_t wanted[] = { 0, push, 0, 0, read | push };

	for (uint32_t uid = 0; uid < 5; uid++) {
		const struct access_peer peer = { .uid = uid, .gid = uid };

		ck_assert_uint_eq(access_refused(&lists, OWN, &peer) & (read | push), wanted[uid]);
		ck_assert_uint_eq(access_refused(&none, OWN, &peer) & (read | push), uid == 0 ? 0 : read | push);
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("access");

	tcase_add_loop_test(tcase, a_peer_is_let_into_what_the_lists_say, 0, sizeof rows / sizeof rows[0]);
	tcase_add_test(tcase, groups_are_wanted_where_a_list_has_some);
	tcase_add_test(tcase, only_a_list_lets_a_class_reach_the_runs_of_others);
	return run_suite(suite_of(tcase));
}
