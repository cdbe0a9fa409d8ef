/*
 * Which averages are kept on disk: by tables, and by whole trainings.
 */
#include "daemon/core/common/retention.h"
#include "tests/run_suite.h"

#include <check.h>
#include <stdlib.h>
#include <string.h>

enum { STEPS_MAX = 24 };

/* Decides on the snapshot= files of these steps. Returns how many go. */
static size_t thin(const uint64_t *steps, size_t count, uint64_t interval, uint64_t keep_count, bool *ret_goes)
{
	struct retained files[64];
	size_t gone = 0;

	ck_assert_uint_le(count, 64);
	for (size_t i = 0; i < count; i++)
		files[i] = (struct retained){ .class = RETAINED_SNAPSHOT, .step = steps[i] };
	retention_decide(files, count, &(struct retention_limits){ .snapshot_keep_count = keep_count, .snapshot_interval = interval });
	for (size_t i = 0; i < count; i++) {
		ret_goes[i] = files[i].verdict == RETENTION_SNAPSHOT_KEEP;
		gone += ret_goes[i];
	}
	return gone;
}

START_TEST(a_file_is_due_when_a_multiple_is_passed)
{
	static const struct {
		uint64_t step, step_previous, interval;
		bool due;
	} rows[] = {
		{ 1, 0, 0, false },
		{ 1, 0, 1, true },
		{ 15, 14, 16, false },
		{ 16, 15, 16, true },
		{ 17, 16, 16, false },
		{ 100, 15, 16, true },
		{ 31, 16, 16, false },
		{ 0, 0, 16, false },
		{ UINT64_MAX, UINT64_MAX - 1, UINT64_MAX, true },
		{ UINT64_MAX, 0, 1, true },
	};

	for (size_t i = 0; i < sizeof rows / sizeof rows[0]; i++)
		ck_assert_msg(retention_due(rows[i].step, rows[i].step_previous, rows[i].interval) == rows[i].due,
		              "row %zu", i);
}
END_TEST

START_TEST(a_name_says_its_step_and_sorts_by_it)
{
	static const uint64_t steps[] = { 0, 1, 16, 99999, UINT64_C(10000000000000000000), UINT64_MAX };
	char before[RETENTION_NAME_BYTES] = "";

	for (size_t i = 0; i < sizeof steps / sizeof steps[0]; i++) {
		char name[RETENTION_NAME_BYTES];
		uint64_t step = 7;

		retention_name_write(steps[i], name);
		ck_assert_uint_eq(strlen(name), RETENTION_NAME_BYTES - 1);
		ck_assert(retention_name_parse(name, &step));
		ck_assert_uint_eq(step, steps[i]);
		ck_assert_int_lt(strcmp(before, name), 0);
		strcpy(before, name);
	}
	retention_name_write(16, before);
	ck_assert_str_eq(before, "00000000000000000016.safetensors");
}
END_TEST

START_TEST(other_names_are_not_files_of_ours)
{
	static const char *const names[] = {
		"",
		".",
		"..",
		"16.safetensors",
		"0000000000000000016.safetensors",
		"000000000000000000016.safetensors",
		"00000000000000000016",
		"00000000000000000016.safetensor",
		"00000000000000000016.safetensorsx",
		"+0000000000000000016.safetensors",
		"0000000000000000001x.safetensors",
		".00000000000000000016.safetensors.tmp",
		"18446744073709551616.safetensors",
		"99999999999999999999.safetensors",
	};

	for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
		uint64_t step = 7;

		ck_assert_msg(!retention_name_parse(names[i], &step), "%s", names[i]);
		ck_assert_uint_eq(step, 7);
	}
}
END_TEST

/* Rows end with a step that is less than the one before. */
START_TEST(what_is_too_much_goes_evenly)
{
	static const struct {
		uint64_t interval, keep;
		uint64_t steps[STEPS_MAX], left[STEPS_MAX];
	} rows[] = {
		{ 10, 0, { 10, 20, 30 }, { 10, 20, 30 } },
		{ 10, 3, { 10, 20, 30 }, { 10, 20, 30 } },
		{ 10, 3, { 10, 20, 30, 40 }, { 10, 20, 40 } },
		{ 10, 2, { 10, 20, 30 }, { 10, 30 } },
		{ 10, 1, { 10, 20, 30 }, { 30 } },
		{ 10, 4, { 10, 20, 30, 40, 50 }, { 10, 20, 40, 50 } },
		{ 10, 4, { 10, 20, 40, 60, 80, 90 }, { 10, 40, 80, 90 } },
		{ 16, 8, { 16, 32, 48, 64, 80, 96, 112, 128, 144 }, { 16, 32, 64, 96, 128, 144 } },
		/* After gaps the steps are no multiples: the multiple that they have passed counts. */
		{ 10, 3, { 11, 25, 33, 47 }, { 11, 25, 47 } },
		/* A larger interval than when they were written: several have passed the same one. */
		{ 100, 3, { 10, 20, 30, 40, 50 }, { 10, 40, 50 } },
		{ 0, 2, { 1, 2, 3 }, { 1, 3 } },
		{ 1, 2, { 1, UINT64_C(1) << 62, UINT64_MAX }, { 1, UINT64_MAX } },
	};

	for (size_t i = 0; i < sizeof rows / sizeof rows[0]; i++) {
		size_t count = 0, left_count = 0, left = 0, gone;
		bool goes[STEPS_MAX];

		while (rows[i].steps[count] > 0)
			count++;
		while (rows[i].left[left_count] > 0)
			left_count++;
		gone = thin(rows[i].steps, count, rows[i].interval, rows[i].keep, goes);
		ck_assert_uint_eq(gone, count - left_count);
		for (size_t s = 0; s < count; s++) {
			if (goes[s])
				continue;
			ck_assert_msg(rows[i].steps[s] == rows[i].left[left], "row %zu: step %lu stays", i,
			              (unsigned long)rows[i].steps[s]);
			left++;
		}
		ck_assert_uint_eq(left, left_count);
	}
}
END_TEST

START_TEST(there_may_be_no_file_at_all)
{
	bool goes;

	ck_assert_uint_eq(thin(NULL, 0, 16, 8, &goes), 0);
}
END_TEST

/* Whole trainings: never more than keep, the ends stay, and no gap is much larger than the ideal one. */
START_TEST(whatever_is_kept_spans_the_training)
{
	enum { LAST = 3000 };

	for (uint64_t keep = 2; keep <= 33; keep++) {
		uint64_t steps[40];
		size_t count = 0;

		for (uint64_t step = 16; step <= LAST; step += 16) {
			size_t left = 0;
			bool goes[40];

			steps[count++] = step;
			(void)thin(steps, count, 16, keep, goes);
			for (size_t i = 0; i < count; i++)
				if (!goes[i])
					steps[left++] = steps[i];
			count = left;
			ck_assert_uint_le(count, keep);
			ck_assert_uint_eq(steps[0], 16);
			ck_assert_uint_eq(steps[count - 1], step);
			for (size_t i = 1; keep > 3 && i < count; i++) {
				uint64_t gap = steps[i] - steps[i - 1];

				ck_assert_msg(gap == 16 || gap * (keep - 3) <= 4 * step, "keep %lu, step %lu: a gap of %lu",
				              (unsigned long)keep, (unsigned long)step, (unsigned long)gap);
			}
		}
	}
}
END_TEST

/* Checkpoints of steps 10, 20 ... of which two are kept: '.' is a plain one, 'm' is marked, 'i' is interim; 'x' goes. */
START_TEST(interim_checkpoints_displace_no_others)
{
	static const struct {
		const char *kinds, *verdicts;
		uint64_t keep_steps;
	} rows[] = {
		{ "....", "xx..", 0 }, { "m...", ".x..", 0 }, { "..i", "...", 0 }, { "..ii", "..x.", 0 }, { "..i.", "x.x.", 0 }, { "..ii", "....", 30 },
	};

	for (size_t r = 0; r < sizeof rows / sizeof rows[0]; r++) {
		const size_t count = strlen(rows[r].kinds);
		struct retained items[4];
		char got[5] = "";

		for (size_t i = 0; i < count; i++)
			items[i] = (struct retained){ .class = RETAINED_CHECKPOINT, .step = 10 * (i + 1), .version = i + 1,
				                      .is_pinned = rows[r].kinds[i] == 'm', .is_interim = rows[r].kinds[i] == 'i' };
		retention_decide(items, count, &(struct retention_limits){ .checkpoint_keep_count = 2, .checkpoint_keep_steps = rows[r].keep_steps });
		for (size_t i = 0; i < count; i++)
			got[i] = items[i].verdict == RETENTION_CHECKPOINT_KEEP ? 'x' : '.';
		ck_assert_str_eq(got, rows[r].verdicts);
	}
}
END_TEST

/* Scored versions of which two former best ones are kept: a digit is the worth, 'p' is pinned; 'x' goes. */
START_TEST(scored_versions_stay_by_their_worth)
{
	static const char *const rows[][2] = { { "0p0", "x.x" }, { "12p", "..." }, { "3p12", "..x." }, { "1110", "x..x" }, { "pppp", "...." } };

	for (size_t r = 0; r < sizeof rows / sizeof rows[0]; r++) {
		const char *kinds = rows[r][0];
		const size_t count = strlen(kinds);
		struct retained items[4];
		char got[5] = "";

		for (size_t i = 0; i < count; i++)
			items[i] = (struct retained){ .class = RETAINED_SCORED, .step = i, .is_pinned = kinds[i] == 'p',
				                      .worth = kinds[i] == 'p' ? 0 : kinds[i] - '0' };
		retention_decide(items, count, &(struct retention_limits){ .former_best_count = 2 });
		for (size_t i = 0; i < count; i++)
			got[items[i].step] = items[i].verdict == RETENTION_NOT_BEST ? 'x' : '.';
		ck_assert_str_eq(got, rows[r][1]);
	}
}
END_TEST

/* Takes the next run of the owner who has most, one at a time. The runs are in the order in which they would go. */
static void by_hand(const struct retained *runs, size_t count, uint64_t bytes_max, bool keeps_last, bool *ret_goes)
{
	bool is_counted[STEPS_MAX];

	memset(is_counted, true, sizeof is_counted);
	for (;;) {
		uint64_t held[3] = { 0 }, sum = 0;
		size_t next = count;

		for (size_t i = 0; i < count; i++) {
			held[runs[i].owner] += is_counted[i] ? runs[i].bytes : 0;
			sum += is_counted[i] ? runs[i].bytes : 0;
		}
		if (sum <= bytes_max)
			return;
		for (size_t i = 0; i < count; i++) {
			const bool is_exempt = keeps_last && i + 1 == count && runs[i].bytes <= bytes_max;

			if (is_counted[i] && !is_exempt && (next == count || held[runs[i].owner] > held[runs[next].owner]))
				next = i;
		}
		is_counted[next] = false;
		ret_goes[next] = next + 1 < count || runs[next].bytes <= bytes_max;
	}
}

START_TEST(a_limit_takes_from_the_owner_who_has_most)
{
	unsigned seed = 1;

	for (int round = 0; round < 5000; round++) {
		const size_t count = 1 + (size_t)rand_r(&seed) % STEPS_MAX;
		const uint64_t bytes_max = 1 + (uint64_t)rand_r(&seed) % 40;
		const bool is_ended = round % 2;
		struct retained runs[STEPS_MAX];
		bool goes[STEPS_MAX] = { false };

		for (size_t i = 0; i < count; i++)
			runs[i] = (struct retained){
				.class = is_ended ? RETAINED_PROTECTED : RETAINED_ABANDONED,
				.owner = (uintptr_t)(rand_r(&seed) % (1 + round % 3)),
				.bytes = 1 + (uint64_t)rand_r(&seed) % 9,
				.changed_us = i,
			};
		by_hand(runs, count, bytes_max, is_ended, goes);
		retention_decide(runs, count,
		                 &(struct retention_limits){ .unnamed_bytes_max = bytes_max, .ended_bytes_max = is_ended ? bytes_max : 0 });
		for (size_t i = 0; i < count; i++)
			ck_assert_msg(runs[i].changed_us == i && goes[i] == (runs[i].verdict != RETENTION_STAYS), "round %d, run %zu", round, i);
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("retention");

	tcase_add_test(tcase, a_file_is_due_when_a_multiple_is_passed);
	tcase_add_test(tcase, a_name_says_its_step_and_sorts_by_it);
	tcase_add_test(tcase, other_names_are_not_files_of_ours);
	tcase_add_test(tcase, what_is_too_much_goes_evenly);
	tcase_add_test(tcase, there_may_be_no_file_at_all);
	tcase_add_test(tcase, interim_checkpoints_displace_no_others);
	tcase_add_test(tcase, a_limit_takes_from_the_owner_who_has_most);
	tcase_add_test(tcase, scored_versions_stay_by_their_worth);
	tcase_add_test(tcase, whatever_is_kept_spans_the_training);
	return run_suite(suite_of(tcase));
}
