/*
 * Which run owns which directory, and which runs the limits take.
 */
#include "daemon/core/catalog/run_list.h"

#include <check.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/average_id.h"
#include "daemon/core/common/retention.h"
#include "tests/run_suite.h"

static const uint64_t HOUR_MS = 3600000, NOW_US = UINT64_C(1700000000000000);

static struct inventory inventory;
static struct run_list runs;

static void teardown(void)
{
	run_list_finish(&runs);
	inventory_finish(&inventory);
}

static struct stored_directory *put(const char *name, struct run_identity run, uint64_t updates, uint64_t bytes)
{
	struct stored_directory directory;

	ck_assert(stored_name_parse(name, &directory));
	directory.state = STORED_KNOWN;
	directory.bytes = bytes;
	directory.summary = (struct run_summary){ .run = run, .updates = updates, .scored = strchr(name, '@') != NULL };
	return inventory_put(&inventory, &directory);
}

static struct run_identity fresh(uint64_t id)
{
	return (struct run_identity){ .id = id, .origin = id };
}

static void keep(struct stored_directory *run, uint64_t step, uint64_t writer)
{
	run->summary.kept = calloc(1, sizeof *run->summary.kept);
	run->summary.kept[run->summary.kept_count++] = (struct kept_version){ step, writer, true };
}

static void list(const struct run_identity *resident)
{
	run_list_finish(&runs);
	ck_assert_int_eq(run_list_make(&inventory, "m", resident, &runs), 0);
}

static void expect(size_t index, uint64_t id, enum run_kind kind, uint64_t bytes)
{
	ck_assert_uint_eq(runs.items[index].directory->summary.run.id, id);
	ck_assert_int_eq(runs.items[index].kind, kind);
	ck_assert_uint_eq(runs.items[index].bytes, bytes);
}

/* ---- runs -------------------------------------------------------------------------------------------------------- */

START_TEST(runs_are_listed_newest_first_also_within_one_second)
{
	(void)put("m%%old-100-10", fresh(3), 1, 1);
	(void)put("m%%old-100", fresh(4), 1, 1);
	(void)put("m", fresh(5), 1, 1);
	(void)put("m%%old-100-9", fresh(2), 1, 1);
	(void)put("m%%old-101", fresh(1), 1, 1);
	list(NULL);
	ck_assert_uint_eq(runs.count, 5);
	expect(0, 5, RUN_CURRENT, 1);
	expect(1, 1, RUN_ARCHIVED, 1);
	expect(2, 3, RUN_ARCHIVED, 1);
	expect(3, 2, RUN_ARCHIVED, 1);
	expect(4, 4, RUN_ARCHIVED, 1);
	ck_assert_ptr_eq(run_list_find_archived(&runs, 0), &runs.items[1]);
	ck_assert_ptr_null(run_list_find_archived(&runs, 5));
}
END_TEST

START_TEST(a_version_belongs_to_the_newest_run_that_keeps_it_wherever_it_lies)
{
	keep(put("m", (struct run_identity){ 2, 1, 1, 20 }, 30, 1), 10, 1);
	keep(put("m%%old-200", fresh(1), 50, 2), 10, 1);
	keep(put("m%%old-100", fresh(7), 90, 4), 10, 0);
	(void)put("m@10%%old-300", fresh(1), 0, 8);
	(void)put("m@10", fresh(7), 0, 16);
	(void)put("m@40", fresh(1), 0, 32);
	(void)put("m@50", fresh(99), 0, 64);
	list(NULL);
	expect(0, 2, RUN_CURRENT, 1 + 8);
	expect(1, 1, RUN_ABANDONED, 2 + 32);
	expect(2, 7, RUN_ARCHIVED, 4 + 16);
	ck_assert_uint_eq(runs.bytes, 127);
	ck_assert_uint_eq(runs.owners[inventory_seek(&inventory, "m@10", 1)].keeper_count, 2);
}
END_TEST

START_TEST(a_replaced_run_counts_as_archived_while_it_is_still_in_place)
{
	const struct run_identity successor = fresh(1 << 16 | average_id_digest(5)), stranger = fresh(1 << 16 | GIVEN_UP_NONE);

	(void)put("m", fresh(5), 1, 1);
	list(&successor);
	expect(0, 5, RUN_ARCHIVED, 1);
	list(&stranger);
	expect(0, 5, RUN_CURRENT, 1);
}
END_TEST

START_TEST(the_staged_checkpoint_of_the_run_in_memory_is_no_archived_run)
{
	const struct run_identity resident = fresh(GIVEN_UP_ANY);

	(void)put("m", fresh(5), 9, 1);
	(void)put("m%%new", resident, 1, 1);
	list(&resident);
	ck_assert_ptr_nonnull(run_list_find_archived(&runs, 5));
	ck_assert_ptr_null(run_list_find_archived(&runs, resident.id));
	list(NULL);
	ck_assert_ptr_nonnull(run_list_find_archived(&runs, resident.id));
}
END_TEST

START_TEST(abandoned_steps_are_protected_only_while_they_reach_furthest)
{
	struct stored_directory *current = put("m", (struct run_identity){ 2, 1, 1, 20 }, 30, 1);

	(void)put("m%%old-300", fresh(1), 50, 1);
	(void)put("m%%old-200", fresh(8), 3, 1);
	(void)put("m%%old-100", fresh(9), 40, 1);
	for (int has_passed = 0; has_passed < 2; has_passed++, current->summary.updates = 60) {
		list(NULL);
		ck_assert(runs.items[1].is_longest == !has_passed);
		ck_assert(!runs.items[2].is_longest && !runs.items[3].is_longest);
	}
}
END_TEST

START_TEST(branches_share_the_steps_before_their_earliest_fork)
{
	const struct run_identity first = fresh(1), second = { 2, 1, 1, 20 }, third = { 3, 1, 2, 40 }, sibling = { 4, 1, 1, 10 };

	(void)put("m%%old-100", second, 1, 1);
	list(NULL);
	ck_assert_uint_eq(run_list_common_step(NULL, second, third), 40);
	ck_assert_uint_eq(run_list_common_step(NULL, third, second), 40);
	ck_assert_uint_eq(run_list_common_step(&runs, first, third), 20);
	ck_assert_uint_eq(run_list_common_step(&runs, third, sibling), 10);
	ck_assert_uint_eq(run_list_common_step(NULL, first, third), NO_STEP);
	ck_assert_uint_eq(run_list_common_step(&runs, third, fresh(9)), NO_STEP);
}
END_TEST

static struct stored_directory *put_branch(const char *name, struct run_identity run, const char *lineage,
					   uint64_t step)
{
	struct stored_directory *directory = put(name, run, step, 1);

	directory->summary.step = step;
	ck_assert(lineage_parse(lineage, strlen(lineage), &directory->summary.lineage));
	return directory;
}

START_TEST(branches_know_what_they_share_without_the_run_that_linked_them)
{
	const struct run_identity first = fresh(1), third = {3, 1, 2, 40};

	(void)put_branch("m%%old-100", first, "000000000000000a", 30);
	(void)put_branch("m", third, "000000000000000a:20,000000000000000b:40,000000000000000c", 50);
	list(NULL);
	ck_assert_uint_eq(run_list_common_step(&runs, first, third), 20);
}
END_TEST

START_TEST(a_marked_checkpoint_that_is_trained_on_shares_no_later_steps_with_its_children)
{
	const struct run_identity first = fresh(1), second = {2, 1, 1, 20};

	(void)put_branch("m", first, "000000000000000a:5,000000000000000c", 30);
	(void)put_branch("m%%old-100", second, "000000000000000a:20,000000000000000b", 25);
	list(NULL);
	ck_assert_uint_eq(run_list_common_step(&runs, first, second), 5);
}
END_TEST

START_TEST(a_leftover_that_is_not_listed_does_not_make_its_run_an_abandoned_one)
{
	put("m%%old-100", fresh(1), 7, 1)->summary.version = 7;
	(void)put("m%%old-200", fresh(1), 1, 1);
	list(NULL);
	ck_assert(runs.items[0].is_shadowed);
	ck_assert(runs.items[1].kind == RUN_ARCHIVED);
}
END_TEST

START_TEST(a_replaced_branch_at_step_0_does_not_make_its_run_an_abandoned_one)
{
	const struct run_identity resident = fresh(UINT64_C(1) << 16 | average_id_digest(2));

	(void)put("m%%old-100", fresh(1), 7, 1);
	put("m", (struct run_identity){2, 1, 1, 0}, 0, 1)->summary.is_blank = true;
	list(&resident);
	ck_assert_int_eq(runs.items[1].kind, RUN_ARCHIVED);
}
END_TEST

START_TEST(versions_and_archived_runs_have_the_base_of_their_model)
{
	static const char *const names[] = { "a@b/m", "a@b/m@10", "a@b/m@10@20", "a@b/m@run-0123456789abcdef@7" };
	char base[MODEL_NAME_BYTES_MAX + 1];

	base_name_write(names[_i], base);
	ck_assert_str_eq(base, "a@b/m");
	ck_assert(run_name_is_read_only(names[_i]) == (_i == 3));
}
END_TEST

/* ---- limits ------------------------------------------------------------------------------------------------------ */

/* Six runs of ten bytes each, 6 to 1 hours old. wanted: the verdict of each as a digit. */
static void verdicts_expect(struct retention_limits limits, const char *wanted)
{
	static const enum retention_class classes[] = { RETAINED_PROTECTED, RETAINED_ABANDONED, RETAINED_ABANDONED,
		                                        RETAINED_ABANDONED, RETAINED_UNNAMED,  RETAINED_UNNAMED };
	enum { COUNT = sizeof classes / sizeof classes[0] };
	struct retained items[COUNT];
	char got[COUNT + 1] = "";

	for (uint64_t i = 0; i < COUNT; i++)
		items[i] = (struct retained){ .key = &got[i], .class = classes[i], .bytes = 10,
			                      .changed_us = NOW_US - (COUNT - i) * HOUR_MS * 1000 };
	limits.wall_us = NOW_US;
	retention_decide(items, COUNT, &limits);
	for (size_t i = 0; i < COUNT; i++)
		got[(const char *)items[i].key - got] = (char)('0' + items[i].verdict);
	ck_assert_str_eq(got, wanted);
}

START_TEST(the_default_limits_take_unnamed_runs_then_abandoned_steps)
{
	verdicts_expect((struct retention_limits){ 0 }, "000000");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 50 }, "000000");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 49 }, "000010");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 20 }, "010011");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 10 }, "011011");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 1 }, "011011");
	verdicts_expect((struct retention_limits){ .unnamed_age_ms = 5 * HOUR_MS / 2 }, "022200");
}
END_TEST

START_TEST(only_the_ended_limits_take_protected_runs_and_those_last)
{
	verdicts_expect((struct retention_limits){ .ended_bytes_max = 20 }, "033033");
	verdicts_expect((struct retention_limits){ .ended_bytes_max = 1 }, "033333");
	verdicts_expect((struct retention_limits){ .ended_age_ms = 9 * HOUR_MS / 2 }, "440000");
	verdicts_expect((struct retention_limits){ .unnamed_bytes_max = 40, .ended_bytes_max = 40 }, "000013");
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("run_list");

	tcase_add_checked_fixture(tcase, NULL, teardown);
	tcase_add_test(tcase, runs_are_listed_newest_first_also_within_one_second);
	tcase_add_test(tcase, a_version_belongs_to_the_newest_run_that_keeps_it_wherever_it_lies);
	tcase_add_test(tcase, a_replaced_run_counts_as_archived_while_it_is_still_in_place);
	tcase_add_test(tcase, the_staged_checkpoint_of_the_run_in_memory_is_no_archived_run);
	tcase_add_test(tcase, abandoned_steps_are_protected_only_while_they_reach_furthest);
	tcase_add_test(tcase, branches_share_the_steps_before_their_earliest_fork);
	tcase_add_test(tcase, branches_know_what_they_share_without_the_run_that_linked_them);
	tcase_add_test(tcase, a_marked_checkpoint_that_is_trained_on_shares_no_later_steps_with_its_children);
	tcase_add_test(tcase, a_leftover_that_is_not_listed_does_not_make_its_run_an_abandoned_one);
	tcase_add_test(tcase, a_replaced_branch_at_step_0_does_not_make_its_run_an_abandoned_one);
	tcase_add_loop_test(tcase, versions_and_archived_runs_have_the_base_of_their_model, 0, 4);
	tcase_add_test(tcase, the_default_limits_take_unnamed_runs_then_abandoned_steps);
	tcase_add_test(tcase, only_the_ended_limits_take_protected_runs_and_those_last);
	return run_suite(suite_of(tcase));
}
