/*
 * The note of a stage that the program fills itself.
 */
#include "client/push/frozen.h"

#include "tests/run_suite.h"

static struct frozen_note described(uint64_t version, uint64_t dropped)
{
	struct fill_place places[] = {{.bytes = 4}, {.offset = 4, .bytes = FROZEN_BYTES_MIN}};
	const struct fill fill = {.places = places, .place_count = 2};
	const uint64_t versions[] = {0, version};
	struct frozen_note note = {.dropped = dropped};

	frozen_describe(&fill, versions, &note);
	return note;
}

START_TEST(a_stage_without_frozen_pieces_has_no_checksum)
{
	const struct frozen_note frozen = described(5, 0);

	ck_assert_uint_eq(described(0, 7).checksum, 0);
	ck_assert(frozen_note_has(&frozen, 0));
}
END_TEST

START_TEST(a_stage_that_lacks_dropped_pieces_does_not_pass_for_a_whole_one)
{
	ck_assert_uint_eq(described(5, 7).checksum, described(5, 7).checksum);
	ck_assert_uint_ne(described(5, 7).checksum, described(5, 0).checksum);
	ck_assert_uint_ne(described(5, 0).checksum, described(6, 0).checksum);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("frozen");

	tcase_add_test(tcase, a_stage_without_frozen_pieces_has_no_checksum);
	tcase_add_test(tcase, a_stage_that_lacks_dropped_pieces_does_not_pass_for_a_whole_one);
	return run_suite(suite_of(tcase));
}
