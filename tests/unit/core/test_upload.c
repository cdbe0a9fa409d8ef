/*
 * Chunks of a snapshot: which are allowed, and when all are there.
 */
#include "daemon/core/model/ranks/upload.h"

#include <check.h>

#include "proto/wire/limits.h"
#include "tests/run_suite.h"

enum { CHUNK = CHUNK_BYTES_MAX };

START_TEST(a_chunk_begins_at_each_mebibyte_and_has_one_size)
{
	struct reason reason;
	uint64_t bytes = 0;

	ck_assert_int_eq(upload_check(3 * CHUNK, 0, &bytes, &reason), 0);
	ck_assert_uint_eq(bytes, CHUNK);
	ck_assert_int_eq(upload_check(3 * CHUNK, 2 * CHUNK, &bytes, &reason), 0);
	ck_assert_uint_eq(bytes, CHUNK);
	ck_assert_int_eq(upload_check(2 * CHUNK + 5, 2 * CHUNK, &bytes, &reason), 0);
	ck_assert_uint_eq(bytes, 5);
	ck_assert_int_eq(upload_check(1, 0, &bytes, &reason), 0);
	ck_assert_uint_eq(bytes, 1);

	ck_assert_int_eq(upload_check(3 * CHUNK, 3 * CHUNK, &bytes, &reason), STATUS_EARGUMENT);
	ck_assert_int_eq(upload_check(3 * CHUNK, UINT64_MAX - CHUNK + 1, &bytes, &reason), STATUS_EARGUMENT);
	ck_assert_int_eq(upload_check(3 * CHUNK, 1, &bytes, &reason), STATUS_EARGUMENT);
	ck_assert_int_eq(upload_check(0, 0, &bytes, &reason), STATUS_EARGUMENT);
	ck_assert_uint_eq(bytes, 1);
}
END_TEST

START_TEST(a_snapshot_is_whole_when_every_chunk_has_come_in_whatever_order)
{
	struct upload upload = { .sequence = 0 };
	const uint64_t bytes = 19 * CHUNK + 1;

	for (uint64_t last = 0; last < 20; last++) {
		ck_assert_int_eq(upload_begin(&upload, last + 1, bytes), 0);
		for (uint64_t i = 20; i-- > 0;) {
			if (i == last)
				continue;
			upload_take(&upload, i * CHUNK);
			upload_take(&upload, i * CHUNK);
			ck_assert(!upload_whole(&upload, last + 1, bytes));
		}
		ck_assert_uint_eq(upload_missing(&upload), last * CHUNK);
		upload_take(&upload, last * CHUNK);
		ck_assert_uint_eq(upload_missing(&upload), bytes);
		ck_assert(upload_whole(&upload, last + 1, bytes));
		ck_assert(!upload_whole(&upload, last + 2, bytes));
	}
	upload_finish(&upload);
}
END_TEST

START_TEST(another_snapshot_has_nothing_of_the_one_before)
{
	struct upload upload = { .sequence = 0 };

	ck_assert_int_eq(upload_begin(&upload, 7, 2 * CHUNK), 0);
	upload_take(&upload, 0);
	ck_assert_int_eq(upload_begin(&upload, 9, 3 * CHUNK), 0);
	ck_assert_uint_eq(upload_missing(&upload), 0);
	ck_assert_uint_eq(upload.chunk_count, 3);
	upload_finish(&upload);
	ck_assert(!upload_whole(&upload, 9, 3 * CHUNK));
}
END_TEST

START_TEST(of_an_empty_snapshot_nothing_need_come)
{
	const struct upload upload = { .sequence = 0 };

	ck_assert(upload_whole(&upload, 1, 0));
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("upload");

	tcase_add_test(tests, a_chunk_begins_at_each_mebibyte_and_has_one_size);
	tcase_add_test(tests, a_snapshot_is_whole_when_every_chunk_has_come_in_whatever_order);
	tcase_add_test(tests, another_snapshot_has_nothing_of_the_one_before);
	tcase_add_test(tests, of_an_empty_snapshot_nothing_need_come);
	return run_suite(suite_of(tests));
}
