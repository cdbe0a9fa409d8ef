/*
 * What is written and what goes on a disk that is nearly full. Each file and each write takes 10 bytes.
 */
#include "daemon/core/store/room_policy.h"

#include <check.h>
#include <string.h>

#include "tests/run_suite.h"

enum { BYTES = 10, RESERVE_BYTES = 40 };
enum kind { UNASKED, REQUIRED, ASKED_BEST, YIELDED };

/* One letter for each member of enum room_class, and of enum room_fate. */
static const char CLASSES[] = "vcloCBR", FATES[] = ".<>";

static const struct row {
	const char *what, *files, *fates; /* oldest first */
	uint64_t free_bytes;
	enum kind kind;
	bool is_written;
} rows[] = {
	{"there is room", "vcCR", "....", 50, UNASKED, true},
	{"the oldest spare is enough", "Rvv", ".<.", 49, UNASKED, true},
	{"versions go before checkpoints", "ccvv", "<.<<", 20, UNASKED, true},
	{"a run does not grow into the reserve", "RR", "..", 49, UNASKED, false},
	{"a refusal still frees the reserve", "vv", "<<", 25, UNASKED, false},
	{"a checkpoint replaces the one before", "vCR", "<>.", 0, UNASKED, true},
	{"which stays if a spare is enough", "Cv", ".<", 40, UNASKED, true},
	{"and if the new one does not fit", "C", ".", 9, REQUIRED, false},
	{"a best version replaces the one before", "BR", "..", 10, UNASKED, true},
	{"but not if it does not fit", "BR", "..", 9, UNASKED, false},
	{"a listed best stays until the checkpoint is complete", "lC", ">>", 10, UNASKED, true},
	{"unless that needs its room", "lC", "<>", 9, UNASKED, true},
	{"an outdated best stays if the write fits", "o", ".", 10, UNASKED, true},
	{"and goes otherwise", "o", "<", 9, UNASKED, true},
	{"the last checkpoint only has to fit", "R", ".", 10, REQUIRED, true},
	{"an asked best needs room for its checkpoint", "R", ".", 19, ASKED_BEST, false},
	{"and no more", "R", ".", 20, ASKED_BEST, true},
	{"but spares still make room for the reserve", "vv", "<<", 20, ASKED_BEST, true},
	{"a write that has yielded leaves the results", "vloCR", "<<...", 10, YIELDED, false},
};

START_TEST(decides_from_the_free_space_and_the_files)
{
	const struct row *row = &rows[_i];
	const struct room_write write = {BYTES,
					 row->free_bytes,
					 RESERVE_BYTES,
					 row->kind == REQUIRED,
					 row->kind == ASKED_BEST,
					 row->kind == YIELDED};
	const size_t count = strlen(row->files);
	struct room_file files[8];
	char fates[8] = "";

	for (size_t i = 0; i < count; i++)
		files[i] = (struct room_file){
			.class = (enum room_class)(strchr(CLASSES, row->files[i]) - CLASSES),
			.version = i,
			.bytes = BYTES,
		};
	ck_assert_msg(room_decide(&write, files, count) == row->is_written, "%s", row->what);
	for (size_t i = 0; i < count; i++)
		fates[files[i].version] = FATES[files[i].fate];
	ck_assert_msg(strcmp(fates, row->fates) == 0, "%s: %s", row->what, fates);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("room_policy");

	tcase_add_loop_test(tcase, decides_from_the_free_space_and_the_files, 0, COUNT(rows));
	return run_suite(suite_of(tcase));
}
