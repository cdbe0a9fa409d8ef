/*
 * Which averages go from disk, by the limits that are set.
 */
#include "daemon/core/catalog/stock.h"

#include <check.h>
#include <string.h>

#include "tests/run_suite.h"

enum { COUNT = 6 };

static const uint64_t HOUR_MS = 3600000, NOW_US = UINT64_C(1700000000000000);

/* Checkpoints of ten bytes each, the oldest first. */
static struct listed_directory items[COUNT];
static bool used[COUNT];
static struct settings settings;

static void setup(void)
{
	static const char *const names[COUNT] = { "named-1", "Net-1", "named-2", "Net-2", "named-3", "named-3" };

	memset(items, 0, sizeof items);
	memset(used, 0, sizeof used);
	settings = (struct settings){ 0 };
	for (uint64_t i = 0; i < COUNT; i++) {
		strcpy(items[i].model, names[i]);
		items[i].bytes = 10;
		items[i].is_known = true;
		items[i].stored.unnamed = names[i][0] == 'N';
		items[i].changed_us = NOW_US - (COUNT - i) * HOUR_MS * 1000;
	}
	/* The newest checkpoint was put aside for a new training. */
	items[5].aside_s = items[5].changed_us / 1000000;
}

/* wanted: a digit for each checkpoint: 0 if it stays, else the enum stock_limit that it goes by. */
static void goes(const char *wanted)
{
	enum stock_limit limits[COUNT];
	char found[COUNT + 1] = "";

	stock_choose(items, COUNT, used, &settings, NOW_US, limits);
	for (int i = 0; i < COUNT; i++)
		found[i] = (char)('0' + limits[i]);
	ck_assert_str_eq(found, wanted);
}

START_TEST(without_limits_everything_stays)
{
	goes("000000");
}
END_TEST

START_TEST(unnamed_checkpoints_and_those_set_aside_go_first)
{
	settings.unnamed_bytes_max = 20;
	goes("010000");
	settings.unnamed_bytes_max = 1;
	goes("010100");
	settings.unnamed_bytes_max = 0;
	settings.unnamed_age_ms = 3 * HOUR_MS - 1;
	goes("020200");
	settings.unnamed_age_ms = 1;
	goes("020202");
}
END_TEST

START_TEST(named_checkpoints_go_last_and_only_by_limits_for_all)
{
	settings.ended_bytes_max = 40;
	goes("030300");
	settings.ended_bytes_max = 20;
	goes("330303");
	settings.ended_bytes_max = 0;
	settings.ended_age_ms = 4 * HOUR_MS;
	goes("440000");
}
END_TEST

START_TEST(checkpoints_that_are_in_use_or_marked_stay)
{
	settings.ended_bytes_max = settings.ended_age_ms = 1;
	used[0] = used[1] = true;
	items[2].kept_bytes = 10;
	goes("000444");
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("stock");

	tcase_add_checked_fixture(tests, setup, NULL);
	tcase_add_test(tests, without_limits_everything_stays);
	tcase_add_test(tests, unnamed_checkpoints_and_those_set_aside_go_first);
	tcase_add_test(tests, named_checkpoints_go_last_and_only_by_limits_for_all);
	tcase_add_test(tests, checkpoints_that_are_in_use_or_marked_stay);
	return run_suite(suite_of(tests));
}
